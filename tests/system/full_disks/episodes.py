"""Runs a scenario: fills the disks, stages the incidents, follows the runbook, and checks the invariants on the way."""

import math
import random
import re
import shutil

import trio

from ayder.cli.commands.admin.diagnosis import findings
from tests.support.releases import ROOT
from tests.system.full_disks.applications import JOBS, Data, Worker
from tests.system.full_disks.scenario import MIB

ROUND_S = 1
RESUME_S = 60
SMALL_JOB_BYTES = 2000
BYTES_PER_S = 2e6
EXTRA_PRODUCERS = 6
"""While a member returns. A single producer would spend that time waiting for one write."""
BATCH_PRODUCERS = 12
BATCH_LINK_BYTES_PER_S = 30e6
ADVICE = {"records": "ayder topic trim", "keys": "ayder kv rm", "results": "ayder kv rm", "another program": "other files"}


class Run:
    def __init__(self, cluster, scenario, seed):
        self.cluster = cluster
        self.scenario = scenario
        self.choose = random.Random(seed)
        self.data = Data(cluster)
        self.workers = [Worker(self.data, kind, SMALL_JOB_BYTES) for kind in scenario.workers]
        self.renderer = Worker(self.data, "keeps its result", scenario.value_bytes, topic="renders", token="renderer")
        self.filler = None
        self.crowded = []
        """The members whose disks another program keeps filling."""
        self.absent = None
        """The follower that is down while the disks fill."""
        self.has_deleted = False
        self.resumes = 0
        self.rounds = 0

    async def run(self):
        await self.set_up()
        for fill in self.scenario.fills:
            self.filler = fill.filler
            if fill.absence:
                await self.stop_follower()
            await self.fill()
            for worker in self.workers:  # large jobs come only now, because they would otherwise be what fills the disks
                worker.value_bytes = self.choose.choice((SMALL_JOB_BYTES, self.scenario.value_bytes))
            await self.go_on(3)
            await self.check_advice()
            if fill.absence == "until the disks are full":
                await self.start_absent_follower()
            for incident in fill.incidents:
                await self.stage(incident)
            self.check_harm()
            await self.follow_runbook(fill.deleted_share)
            for worker in self.workers:
                worker.value_bytes = SMALL_JOB_BYTES
            self.cluster.ensure_free(5 * MIB)  # otherwise what is left of this filler would be what fills the disks next
        for worker in self.workers:
            await worker.drain()
        await self.check_data()

    async def set_up(self):
        cluster = self.cluster
        for name in ("logs", "jobs", "renders"):
            await cluster.insist("POST", "/broker/topics", {"name": name, "partitions": 1})
        if self.scenario.has_larger_leader:
            cluster.enlarge(cluster.leader_name, 2 * max(self.scenario.disk_bytes))
        if self.scenario.batch_bytes:
            for name in cluster.names:
                cluster.links[name].bytes_per_s = BATCH_LINK_BYTES_PER_S
        await cluster.insist("POST", "/broker/topics/jobs/produce-ndjson", b"{}\n" * JOBS)
        await cluster.insist("POST", "/broker/topics/renders/produce-ndjson", b"{}\n" * 2000)
        for worker in (*self.workers, self.renderer):
            await worker.create_queue()
        for _ in range(int(self.scenario.table_share * min(self.scenario.disk_bytes)) // 50_000):
            assert await self.data.put("table", 50_000)
            await trio.sleep(50_000 / BYTES_PER_S)

    # -- the applications -----------------------------------------------------------------------------------------
    async def write(self):
        """Write one more of what fills the disks, and return whether that succeeded."""
        size_bytes = self.scenario.value_bytes
        if self.filler == "results":
            return await self.renderer.step()
        if self.filler == "keys":
            return await self.data.put("fill", size_bytes)
        is_written = await (self.write_batches() if self.scenario.batch_bytes else self.data.produce(size_bytes))
        if is_written and self.scenario.has_small_puts and self.choose.random() < 0.3:
            await self.data.put("progress", 20, key="producer")
        return is_written

    async def write_batches(self):
        """Let a dozen producers keep the leader's queue full for a while, and return whether any batch was accepted."""
        if self.has_deleted:  # a dozen would fill the disks again at once
            return await self.data.produce_batch(self.scenario.batch_bytes)

        async def produce():
            while trio.current_time() < deadline:
                if not await self.data.produce_batch(self.scenario.batch_bytes):
                    if self.data.was_rejected:
                        return
                    await trio.sleep(0.3)

        accepted_bytes = self.data.accepted_bytes
        deadline = trio.current_time() + 5
        async with trio.open_nursery() as nursery:
            for _ in range(BATCH_PRODUCERS):
                nursery.start_soon(produce)
        return self.data.accepted_bytes > accepted_bytes

    async def fill(self):
        """Write until nothing has fitted for a while, even in the space that the log cleaner has found."""
        if self.filler == "another program":
            names = self.cluster.names
            self.crowded = self.choose.sample(names, self.choose.randint(len(names) // 2 + 1, len(names)))
            await trio.sleep(2)  # the reserve follows the size of the data within this time
        rejections = 0
        while rejections < 4:
            self.crowd()
            if await self.write():
                rejections = 0
                await trio.sleep(self.scenario.value_bytes / BYTES_PER_S)
                if self.choose.random() < 0.03:
                    await self.work()
            else:
                rejections += 1
                await self.work()
                await trio.sleep(1)

    def crowd(self):
        for name in self.crowded:
            self.cluster.fill_with_other_file(name)

    async def work(self):
        self.rounds += 1
        if self.scenario.has_commits:
            commits = [{"topic": "jobs", "group": f"{n:0100}", "partition": 0, "offset": self.rounds % JOBS} for n in range(20)]
            await self.cluster.call("dev", "POST", "/broker/commit", commits)
        for worker in self.workers:
            await worker.step()

    async def go_on(self, seconds, until=lambda: False):
        """Let every application keep trying for this long, or until the condition holds. Return the condition."""
        deadline = trio.current_time() + seconds
        while trio.current_time() < deadline and not until():
            self.crowd()
            await self.write()
            await self.work()
            await trio.sleep(ROUND_S)
        return until()

    # -- incidents ------------------------------------------------------------------------------------------------
    async def stop_follower(self):
        cluster = self.cluster
        await cluster.settle()
        self.absent = self.choose.choice([name for name in cluster.names if name != cluster.leader_name])
        await cluster.stop(self.absent, is_orderly=self.choose.random() < 0.5)

    async def start_absent_follower(self):
        """Let it catch up over a slow link, as far as its disk allows, while the applications keep trying."""
        cluster = self.cluster
        name = self.absent
        self.absent = None
        usual_bytes_per_s = cluster.links[name].bytes_per_s
        cluster.links[name].bytes_per_s = cluster.disk_bytes[name] / 15
        await cluster.start(name)

        async def produce():
            while not is_over:
                await self.data.produce(self.scenario.value_bytes)
                await trio.sleep(ROUND_S)

        is_over = False
        async with trio.open_nursery() as nursery:
            for _ in range(EXTRA_PRODUCERS if self.filler == "records" else 0):
                nursery.start_soon(produce)
            await self.go_on(30, lambda: cluster.has_caught_up(name))
            is_over = True
        cluster.links[name].bytes_per_s = usual_bytes_per_s

    async def stage(self, incident):
        cluster = self.cluster
        if incident == "the queues are resumed":
            self.resumes += 1
            for worker in self.workers:
                await cluster.insist("POST", f"{worker.queue}/resume")
            await self.go_on(2)
            return

        await self.go_on(10, lambda: cluster.leader_name)
        followers = [name for name in cluster.names if name != cluster.leader_name]
        behind = await self.members_behind()
        if incident == "a member is emptied" and followers:
            await self.replace_disk(behind[0] if behind else self.choose.choice(followers))
        elif incident == "a follower restarts" and followers:
            await self.restart(self.choose.choice([name for name in followers if name not in behind]), behind)
        else:
            await self.restart(cluster.leader_name, behind)

    async def members_behind(self):
        """Return the members that cannot store the log, because their disks are full while a majority has space."""
        cluster = self.cluster
        behind = cluster.names
        with trio.move_on_after(3):
            # Look several times, because a follower learns of the newest commit only with the next heartbeat.
            while behind := [name for name in behind if not cluster.has_caught_up(name)]:
                await trio.sleep(cluster.poll_interval_s)
        return behind

    async def restart(self, name, behind):
        cluster = self.cluster
        before = (len(cluster.snapshots[name]), cluster.log_deletions[name])
        accepted_bytes = self.data.accepted_bytes
        await cluster.stop(name, is_orderly=self.choose.random() < 0.5)
        if len(cluster.running) - len(behind) > 1:
            await self.go_on(self.choose.choice((3, 12)))
        await cluster.start(name)
        has_caught_up = await self.go_on(30, lambda: cluster.has_caught_up(name))
        assert (len(cluster.snapshots[name]), cluster.log_deletions[name]) == before, f"{name} needed a snapshot after a restart"
        if not has_caught_up:  # the runbook's limit: the others had space for new data, and this member has not
            is_outgrown = self.data.accepted_bytes > accepted_bytes and await self.is_out_of_space(name)
            assert is_outgrown, f"{name} does not catch up after a restart"

    async def is_out_of_space(self, name):
        """Return whether a member has used up its reserve, or rightly says that a snapshot cannot fit on its disk."""
        cluster = self.cluster
        if cluster.running[name].node.driver.cannot_store_entries:
            return True
        reserve_bytes = cluster.leader.node.broker.store.reserve.held_bytes
        leader_bytes = shutil.disk_usage(cluster.disks / cluster.leader_name).used - reserve_bytes
        readiness = await cluster.clients[name].call("GET", "/ready")
        return leader_bytes > cluster.disk_bytes[name] and b"disk space for a snapshot" in readiness.body

    async def replace_disk(self, name):
        """Give a member an empty disk that is as large as the leader's, and a slow link."""
        cluster = self.cluster
        del self.data.sent_to_full_disk[name]
        self.enlarge_outgrown_disks()  # the others must commit without this member
        await cluster.stop(name, is_orderly=True)
        await self.check_majority()
        cluster.empty(name)
        cluster.enlarge(name, cluster.disk_bytes[cluster.leader_name])
        crowded = self.crowded
        self.crowded = [other for other in crowded if other != name]
        cluster.snapshots[name].clear()
        cluster.links[name].bytes_per_s = 1.5e6
        await cluster.start(name)
        has_caught_up = await self.go_on(60, lambda: cluster.has_caught_up(name))
        cluster.links[name].bytes_per_s = math.inf
        assert len(cluster.snapshots[name]) <= 2, f"the emptied {name} needed too many snapshots"
        assert has_caught_up, f"the emptied {name} does not catch up"
        self.crowded = crowded  # otherwise a majority could have space, and records would be what fills it

    async def check_majority(self):
        """Send the write with which the runbook checks that the others are a majority."""
        last_index = self.cluster.leader.node.broker.store.last_index
        runbook = (ROOT / "docs/operations/lost-disk.md").read_text()
        await self.cluster.insist(*re.search(r"ayder api (\w+) (\S+/majority)", runbook).groups())
        assert self.cluster.leader.node.broker.store.last_index > last_index

    # -- the runbook ----------------------------------------------------------------------------------------------
    async def check_advice(self):
        advice = ADVICE[self.filler]
        error = self.data.last_rejection
        assert error["resource"] == "disk"
        assert advice in error["message"]

        checkups = [await client.get("/admin/checkup") | {"error": None} for client in self.cluster.clients.values()]
        fixes = [finding.mend for finding in findings({"reports": checkups}) if finding.text.startswith("disk: ")]
        if not fixes and self.data.was_rejected:  # the log cleaner may have found space since the error
            await self.write()
        if fixes or self.data.was_rejected:
            assert advice in " ".join(fixes)

    async def follow_runbook(self, share):
        cluster = self.cluster
        if self.filler == "another program":
            self.crowded = []
            for name in cluster.names:
                cluster.delete_other_file(name)
        elif self.filler == "records":
            await self.data.trim(share)
        else:
            namespace = "fill" if self.filler == "keys" else "renderer"
            await self.data.delete_keys(namespace, share)
            if self.keys_exceed_a_reserve():
                await self.data.delete_keys(namespace, 1)

        if self.absent:
            await cluster.start(self.absent)
            self.absent = None
        self.enlarge_outgrown_disks()
        self.data.sent_to_full_disk.clear()

        self.has_deleted = True
        wanted_bytes = self.data.accepted_bytes + 500_000
        with trio.move_on_after(RESUME_S) as waiting:
            while self.data.accepted_bytes < wanted_bytes:
                if not await self.write():
                    await trio.sleep(1)
        assert not waiting.cancelled_caught, f"writes of {self.filler} do not resume: {self.data.last_rejection['message']}"

        for name in await self.members_behind():  # the runbook's remedy for a follower whose reserve cannot hold the entries
            cluster.enlarge(name, max(cluster.disk_bytes.values()) + 4 * MIB)
        await cluster.settle()

    def enlarge_outgrown_disks(self):
        """Apply the runbook's remedy for the followers that have spent their reserves on entries."""
        for name, size_bytes in list(self.data.sent_to_full_disk.items()):
            if size_bytes > MIB:
                self.cluster.enlarge(name, self.cluster.disk_bytes[name] + 2 * size_bytes)
                del self.data.sent_to_full_disk[name]

    def keys_exceed_a_reserve(self):
        """Return whether some member has no space for a copy of the keys. The runbook then says to delete more of them."""
        key_bytes = sum(len(value) for value in self.data.keys.values() if value is not None)
        for node in self.cluster.nodes:
            reserve = node.broker.store.reserve
            flush_bytes = max(MIB, node.broker.state.kv.dirty_bytes)  # the flush that precedes the copy takes at least this
            if key_bytes + flush_bytes > reserve.held_bytes + reserve.free_bytes:
                return True
        return False

    def check_harm(self):
        chances = len(self.cluster.terms) + self.resumes + self.data.recoveries
        for worker in self.workers:
            worker.check_harm(chances)

    async def check_data(self):
        """Crash a member, and let it rebuild its KV store from its export and its log. Every member must have all data."""
        cluster = self.cluster
        await cluster.settle()
        rebuilt = self.choose.choice([name for name in cluster.names if name != cluster.leader_name] or cluster.names)
        await cluster.stop(rebuilt)
        shutil.rmtree(cluster.data_dir(rebuilt) / "kv")
        cluster.enlarge(rebuilt, 64 * MIB)
        await cluster.start_all()
        for client in cluster.clients.values():
            await self.data.check(client)
