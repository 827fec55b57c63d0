"""An in-process cluster whose members have small disks of their own, and what an operator can do to it."""

import errno
import shutil
from collections import Counter, defaultdict
from contextlib import ExitStack, asynccontextmanager, nullcontext

import pytest
import trio

from ayder.model.errors import StartAgain
from ayder.raft.snapshot_receiver import SnapshotReceiver
from tests.support.in_process import scoped_tokens
from tests.support.in_process_cluster import Cluster, node_names, peer_ports
from tests.support.slow_links import slow_links
from tests.support.small_disks import mounted, resize
from tests.support.waiting import until
from tests.system.full_disks.scenario import WORKERS

TIMERS = {"raft.tick_ms": 400, "raft.heartbeat_interval_ms": 800, "raft.election_timeout_ms": 4000}
"""Slow timers, because each tick costs CPU time."""
TOKENS = ("producer", "renderer", *(kind.replace(" ", "-") for kind in WORKERS))


class SmallCluster(Cluster):
    patience_s = 60
    poll_interval_s = 0.25

    def prepare(self, disk_bytes, links):
        self.disk_bytes = disk_bytes
        self.links = links
        self.snapshots = defaultdict(set)
        """The log indexes of the snapshots that each member has begun to receive."""
        self.log_deletions = Counter()
        self.terms = set()
        """The terms in which a leader has served a request."""

    def data_dir(self, name):
        return self.disks / name / "data"

    async def _run(self, name, stop_requested, task_status=trio.TASK_STATUS_IGNORED):
        """Start a member again after it has deleted its log, as ``ayder serve`` does."""
        try:
            await super()._run(name, stop_requested, task_status)
        except* StartAgain:
            self.log_deletions[name] += 1
            del self.running[name]
            self.nursery.start_soon(self._run, name, trio.Event())

    async def call(self, token, method, target, body=b""):
        """Send a request to the leader, once there is one."""
        await until(lambda: self.leader_name, "no leader is elected", self.patience_s, interval=self.poll_interval_s)
        self.terms.add(self.leader.node.driver.consensus.current_term)
        return await self.leader.holding(token).call(method, target, body)

    async def insist(self, method, target, body=b""):
        """Send an operator's request, and repeat it as the command line would. Return its JSON."""
        for _ in range(30):
            reply = await self.call("dev", method, target, body)
            if reply.status < 500:
                break
            await trio.sleep(1)
        assert reply.status < 300, (method, target, reply.body)
        return reply.json()

    def has_caught_up(self, name):
        if name not in self.running or self.leader_name is None:
            return False
        node = self.running[name].node
        is_current = node.broker.applied_index >= self.leader.node.driver.consensus.commit_index
        return is_current and not node.starting_reasons and node.driver.consensus.may_vote

    def enlarge(self, name, size_bytes):
        self.disk_bytes[name] = max(self.disk_bytes[name], size_bytes)
        resize(self.disks / name, str(self.disk_bytes[name]))

    def shrink(self, name, size_bytes):
        self.disk_bytes[name] = size_bytes
        resize(self.disks / name, str(size_bytes))

    def ensure_free(self, size_bytes):
        """Enlarge all disks by the same amount, so that at least this much is free on each."""
        missing_bytes = size_bytes - min(shutil.disk_usage(self.disks / name).free for name in self.names)
        if missing_bytes > 0:
            for name in self.names:
                self.enlarge(name, self.disk_bytes[name] + missing_bytes)

    def fill_with_other_file(self, name):
        with open(self.disks / name / "other", "ab", buffering=0) as file:
            try:
                while file.write(bytes(1 << 20)):
                    pass
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def delete_other_file(self, name):
        (self.disks / name / "other").unlink(missing_ok=True)

    def empty(self, name):
        shutil.rmtree(self.data_dir(name))
        self.delete_other_file(name)

    def describe(self):
        """Say what is on each disk, in KiB."""
        lines = []
        for name in self.names:
            sizes = Counter()
            for path in (self.disks / name).rglob("*"):
                is_by_name = path.name in ("reserve", "other") or path.suffix == ".kvx"
                sizes[f"{path.parent.name}/{path.name if is_by_name else ''}"] += path.stat().st_blocks // 2
            free = shutil.disk_usage(self.disks / name).free >> 10
            role = "leader" if name == self.leader_name else "current" if self.has_caught_up(name) else "behind"
            lines.append(f"{name} ({role}): {free} of {self.disk_bytes[name] >> 10} free; {dict(+sizes)}")
        return "\n".join(lines)


@asynccontextmanager
async def small_cluster(directory, scenario):
    names = node_names(len(scenario.disk_bytes))
    disk_bytes = dict(zip(names, scenario.disk_bytes, strict=True))
    settings = TIMERS | {"kv.history_bytes": scenario.history_bytes}
    if scenario.has_archive:
        settings |= {"archive.url": f"file://{directory}/archive", "archive.interval_ms": 5000}
        (directory / "archive").mkdir()
    toml = scoped_tokens(**dict.fromkeys(TOKENS, "*"))

    with ExitStack() as on_exit:
        for name, size in disk_bytes.items():
            on_exit.enter_context(mounted([directory / name], str(size)))
        make_links = slow_links if scenario.needs_links else nullcontext  # they cost CPU time
        async with make_links() as links, trio.open_nursery() as nursery:
            cluster = SmallCluster(directory, peer_ports(names), nursery=nursery, settings=settings, toml=toml)
            cluster.prepare(disk_bytes, links)
            _count_snapshots(on_exit.enter_context(pytest.MonkeyPatch.context()), cluster)
            await cluster.start_all()
            try:
                yield cluster
            except Exception as error:
                error.add_note(cluster.describe())
                raise
            nursery.cancel_scope.cancel()


def _count_snapshots(patch, cluster):
    receive_parts = SnapshotReceiver._receive_parts

    async def count_and_receive(receiver, manifest, sizes_on_disk):
        cluster.snapshots[receiver._consensus.node_id].add(manifest.index)
        await receive_parts(receiver, manifest, sizes_on_disk)

    patch.setattr(SnapshotReceiver, "_receive_parts", count_and_receive)
