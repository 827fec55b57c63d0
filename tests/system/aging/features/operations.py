"""What operators and machines do: restarts, maintenance, monitoring, failovers, lost disks and restores that carry on."""

import shutil
from functools import partial

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from ayder.archive.bucket import INCOMPLETE_SUFFIX
from ayder.archive.catalog import snapshots_of
from ayder.client import NotFound
from ayder.model.commands import NEWEST_LEVEL
from ayder.node.offline.point_in_time import restore_from_archive
from ayder.node.offline.restore import restore
from tests.support.hung_disks import hung_disk
from tests.support.waiting import until
from tests.system.aging.application import Feature
from tests.system.aging.nodes import ENTRY
from tests.system.aging.services import running_services


class Restarts(Feature):
    def steps(self):
        return {self.app.restart: 2, self.restart_all: 0.7, self.reboot: 0.3}

    async def restart_all(self):
        await self.app.nodes.start_all()
        await self.app.nodes.stop_all(is_orderly=self.random.random() < 0.5)
        await self.app.nodes.start_all()
        self.app.leader_changed()

    async def reboot(self):
        await self.app.nodes.start_all()
        state = self.app.nodes.running[self.app.nodes.leader_name].node.broker.state
        last_entry_ms = state.log_time_ms + state.timestamps.correction_ms
        await self.app.nodes.stop_all(is_orderly=True)
        self.app.clocks.reboot(0)
        await self.app.nodes.start_all()
        self.app.leader_changed()
        counted_ms = (await self.api("POST", "/admin/clock/confirm"))["counted_ms"]
        # Log time resumes from the newest entry, so the idle time before the reboot looks like downtime. Clocks are rounded.
        assert counted_ms <= max(0, self.now - last_entry_ms) + 10, "more time was counted than has passed"


class Maintenance(Feature):
    def steps(self):
        return {self.reclaim: 1.5, self.snapshot: 1, self.wait: 2, self.check: 1.5}

    def some_node(self):
        return self.random.choice(sorted(self.app.nodes.running))

    async def call(self, method, path, body=b"", node=None):
        response = await self.app.request(method, path, body, node=node or self.some_node())
        assert response.status == 200, (path, response)
        return response

    async def reclaim(self):
        node = self.some_node()
        for path in ("/admin/sealed/gc", "/admin/compact", "/admin/sealed/release"):
            await self.call("POST", path, {}, node)

    async def snapshot(self):
        await self.app.nodes.settle()
        await self.call("POST", "/admin/snapshot", node=self.app.nodes.leader_name)

    async def wait(self):
        """Give the background tasks time to run."""
        await trio.sleep(self.random.choice([3, 12, 65]))

    async def check(self):
        await self.app.nodes.settle()
        node = self.some_node()
        for path in ("/health", "/admin/checkup", "/admin/sealed/status", "/metrics/history", "/console/console.js"):
            await self.call("GET", path, node=node)
        for path in ("/metrics", "/metrics_ha"):
            families = list(text_string_to_metric_families((await self.call("GET", path, node=node)).body.decode()))
            negative = [one for family in families for one in family.samples if one.value < 0 and "clock" not in one.name]
            assert families and not negative, negative
        assert (await self.api("POST", "/admin/feature-level/raise"))["previous_level"] == NEWEST_LEVEL, "the cluster was new"
        assert "/health" in (await self.call("GET", "/openapi.json", node=node)).json()["paths"]
        assert 300 < (await self.app.request("GET", "/console", node=node)).status < 400
        for warning in (await self.call("GET", "/ready", node=node)).json()["warnings"]:
            self.app.nodes.warnings.add(warning)
        assert len((await self.api("GET", "/ha/nodes"))["nodes"]) == len(self.app.nodes.names)


class Members(Feature):
    """Faults and changes of the members other than the client's. A standalone node has none."""

    def steps(self):
        if not self.app.nodes.is_cluster:
            return {}
        return {
            self.transfer: 1.5,
            self.stop_or_start_a_member: 2,
            self.lose_a_disk: 0.5,
            self.hang_the_leaders_disk: 0.3,
            self.replace_a_member: 0.3,
            self.lose_the_majority: 0.3,
        }

    async def transfer(self):
        nodes = self.app.nodes
        await nodes.settle()
        target = self.random.choice(sorted(set(nodes.running) - {nodes.leader_name}))
        await self.api("POST", "/ha/transfer", {"node_id": target})
        await nodes.settle()
        assert nodes.leader_name == target
        follower = self.random.choice(sorted(set(nodes.running) - {target}))
        assert (await self.app.request("GET", "/ha/nodes?forward=1", node=follower)).json()["leader"] == target
        assert (await self.app.request("GET", "/ready", node=follower)).json()["leader"] == target
        for name, status in ((target, 200), (follower, 503)):
            assert (await self.app.request("GET", "/ready?role=leader", node=name)).status == status
        peers = nodes.running[target].node.placement.probes.health().values()
        if any(peer.sync_s for peer in peers):  # just after a start, no probe has arrived
            self.app.effects.add("placement")
        self.app.effects.update(["raft", "peer_network", "forwarding", "leader_probe"])
        self.app.leader_changed()

    async def stop_a_member(self):
        nodes = self.app.nodes
        await self.app.nodes.start_all()
        name = self.random.choice([one for one in nodes.names if one != ENTRY])
        was_leader = name == nodes.leader_name
        self.note("  stopping", name, "leader:", was_leader)
        await nodes.stop(name, is_orderly=self.random.random() < 0.5)
        await nodes.settle()
        if was_leader:
            self.app.leader_changed()
        return name

    async def stop_or_start_a_member(self):
        """The member stays down for later steps, until one needs it, so it may have to catch up from a snapshot."""
        if len(self.app.nodes.running) < len(self.app.nodes.names):
            await self.app.nodes.start_all()
            await self.app.check_state_hashes()
        elif self.app.nodes.settings["cluster.write_mode"] != "sync-all":
            await self.stop_a_member()

    async def lose_the_majority(self):
        nodes = self.app.nodes
        await nodes.start_all()
        for name in nodes.names:
            if name != ENTRY:
                await nodes.stop(name, is_orderly=False)
        watch = await self.app.request("GET", "/kv/unchanged?watch=1&wait_ms=30000", node=ENTRY)
        assert (watch.status, watch.json()["error"]) == (503, "no_quorum")
        await nodes.start_all()
        self.app.effects.add("isolation")
        self.app.leader_changed()

    async def hang_the_leaders_disk(self):
        nodes = self.app.nodes
        await nodes.start_all()
        await nodes.settle()
        name = nodes.leader_name
        node = nodes.running[name].node
        node.driver._next_transfer_ns = 0  # the pause after an earlier transfer is in real time, which hardly passes here
        with hung_disk(node):
            await until(lambda: nodes.leader_name not in (None, name), "a leader with a hung disk was not replaced")
        await nodes.settle()
        self.app.leader_changed()

    async def lose_a_disk(self):
        self.app.nodes.lose_disk(await self.stop_a_member())
        await self.app.nodes.start_all()
        await self.app.check_state_hashes()

    async def replace_a_member(self):
        nodes, name = self.app.nodes, await self.stop_a_member()
        await self.wait_for_heartbeats()
        if len(nodes.names) == 3:
            mistake = await self.app.request("POST", "/ha/membership/remove", {"node_id": ENTRY}, node=nodes.leader_name)
            assert mistake.status == 409, "removing a member that runs would leave one of two"
        await self.api("POST", "/ha/membership/remove", {"node_id": name})
        nodes.lose_disk(name)
        await nodes.start(name)
        await self.api("POST", "/ha/membership/add", {"node_id": name})
        await nodes.settle()
        await self.wait_for_heartbeats()
        await self.api("POST", "/ha/membership/promote", {"node_id": name})
        await self.app.check_state_hashes()

    async def wait_for_heartbeats(self):
        """The leader learns of a repair from the member's next response. Until then, it refuses changes that need the member."""
        await trio.sleep(2 * self.app.nodes.settings["raft.heartbeat_interval_ms"] / 1000)


class Restores(Feature):
    """Replaces all nodes by restored ones. The application carries on, and only what it wrote after the backup is gone."""

    def steps(self):
        return {self.restore_a_backup: 0.6, self.restore_a_data_directory: 0.3}

    async def restore_a_backup(self):
        await self.restore(self.save_a_backup, as_new_cluster=self.random.random() < 0.5)
        with pytest.raises(NotFound):
            await self.api("GET", "/broker/topics/after-the-backup")

    async def save_a_backup(self, directory):
        backup = await self.app.request("GET", "/admin/backup", node=self.random.choice(self.app.nodes.names))
        assert backup.status == 200 and backup.is_complete, backup.body[:500]
        (directory / "backup.tar").write_bytes(backup.body)
        await self.api("POST", "/broker/topics/after-the-backup/produce", "lost", partition=0)
        return partial(restore, str(directory / "backup.tar"))

    async def restore_a_data_directory(self):
        await self.restore(self.save_a_data_directory, as_new_cluster=True)

    async def save_a_data_directory(self, directory):
        nodes = self.app.nodes
        await nodes.stop_all(is_orderly=False)
        survivor = shutil.copytree(nodes.data_dir(self.random.choice(nodes.names)), directory / "survivor")
        return partial(restore, str(survivor))

    async def restore(self, save, *, as_new_cluster):
        """``save`` puts a source in a directory, and returns the function that restores it. It may leave the nodes stopped."""
        nodes = self.app.nodes
        as_new_cluster |= nodes.is_cluster  # for a standalone node, the option must make no difference
        self.note("  as a new cluster:", as_new_cluster)
        await nodes.start_all()
        await self.app.check()  # lets the continuous queries and webhooks finish
        await nodes.settle()

        directory = nodes.directory / "source"
        directory.mkdir()
        async with running_services(self.app) as services:
            restore_into = await save(directory)
            await nodes.start_all()
            await services.work_in_vain()
            await self.replace_nodes(partial(restore_into, new_cluster=as_new_cluster))
        for feature in self.app.features:
            await feature.cluster_replaced()
        shutil.rmtree(directory)

        await self.app.check()
        await self.app.pass_time(1)  # the archive orders the events of two histories by their times

    async def replace_nodes(self, restore_into):
        nodes = self.app.nodes
        await nodes.stop_all(is_orderly=False)
        shutil.rmtree(nodes.directory / "data")
        nodes.settings["cluster.name"] = f"restored-{next(self.app.numbers)}"
        for name in nodes.names:
            restore_into(nodes.config(name), incarnation=nodes.next_incarnation())
        await nodes.start_all()
        self.app.leader_changed()


class Archive(Restores):
    async def configure(self, nodes):
        (nodes.directory / "archive").mkdir()
        nodes.settings |= {
            "archive.url": (nodes.directory / "archive").as_uri(),
            "archive.encryption_key": self.random.choice(["", "ab" * 32]),
            "archive.interval_ms": self.random.choice([1000, 5000]),
            "archive.keep_hours": self.random.choice([24, 400]),
            "archive.copy_interval_hours": self.random.choice([24, 300]),
        }

    def steps(self):
        return {self.restore_the_archive: 0.8}

    async def archived(self):
        while (await self.app.metrics())["ayder_archive_lag_entries"]:
            await trio.sleep(0.5)

    async def expire_a_piece(self):
        """Delete an object of the newest snapshot, as a lifecycle rule would, and wait until the leader has replaced it."""
        archive = self.app.nodes.leader.node.archive
        checker = archive._checker
        catalog = archive._log._catalog
        history_id = archive._log.cursor.history_id
        manifest = catalog.read_snapshot(history_id, snapshots_of(catalog.bucket, history_id)[-1])
        with self.app.errors.expecting("the archive is incomplete"):
            catalog.bucket.delete([max(manifest.pieces)])
            checker._next_check_at = 0  # ten minutes of Raft ticks would be costly
            while not checker._next_check_at or checker.busy or archive.may_be_incomplete:
                await trio.sleep(0.5)

    async def restore_the_archive(self):
        await self.restore(self.save_the_archive, as_new_cluster=self.random.random() < 0.5)
        self.app.effects.add("archive")

    async def save_the_archive(self, directory):
        await self.archived()
        await self.expire_a_piece()
        await self.archived()
        await self.app.nodes.stop_all(is_orderly=self.random.random() < 0.5)
        # An abandoned thread may still be uploading, and its temporary file would vanish during the copy.
        without_uploads = shutil.ignore_patterns(f"*{INCOMPLETE_SUFFIX}")
        copy = shutil.copytree(self.app.nodes.directory / "archive", directory / "archive", ignore=without_uploads)
        return partial(restore_from_archive, copy.as_uri(), until_ms=None, on_progress=lambda size: None)
