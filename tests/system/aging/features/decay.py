"""Bits flip in the old segments of any number of members, while disks fill up or are lost, members are away and leaders change.

Every record keeps one good copy, so a cluster must heal by itself. A standalone node must lose only the records concerned.
"""

import errno
import os
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import trio

from ayder.node.offline.verify import verify
from ayder.storage.filesystem.files import REAL_FILES
from tests.support.bit_rot import BitRot
from tests.system.aging.application import Feature
from tests.system.aging.nodes import ENTRY

TOPIC = "decaying"
PATH = f"/broker/topics/{TOPIC}"
USERS = ("d1", "d2", "d3", "d4")
SCRUB_HOURS = 0.02

DAMAGE_FOUND = "found a damaged file"
DISK_FULL = "the disk is full"
SNAPSHOT_ERRORS = (
    "no snapshot is available",
    "snapshot that is being sent is damaged",
    "cannot read a snapshot part",
    "snapshot part failed its checksum",
)
"""A leader with damaged files cannot send a snapshot, which only a member that has fallen behind needs."""
ARCHIVE_ERRORS = ("snapshot upload failed", "cannot write to the archive", "cannot continue this archive history")
"""The archive is written in the background, so it may need a damaged file at any time."""


def expecting_damage(app, *errors):
    """Return a context that tolerates the errors that any damage can cause in this run, and also ``errors``."""
    archive_errors = ARCHIVE_ERRORS if "archive.url" in app.nodes.settings else ()
    return app.errors.expecting("|".join([DAMAGE_FOUND, *archive_errors, *errors]))


def read_file(path):
    with suppress(FileNotFoundError):
        return Path(path).read_bytes()
    return None


@contextmanager
def full_disk(directory):
    """Make every write fail that would enlarge a file below ``directory``."""

    def refusing(write, end_of):
        def checked(fd, *arguments):
            if end_of(*arguments) > os.fstat(fd).st_size and os.readlink(f"/proc/self/fd/{fd}").startswith(f"{directory}/"):
                raise OSError(errno.ENOSPC, "No space left on device")
            return write(fd, *arguments)

        return checked

    ends = {
        "pwrite": lambda data, position: position + len(data),
        "pwritev": lambda buffers, position: position + sum(map(len, buffers)),
        "fallocate": lambda position, length: position + length,
    }
    with pytest.MonkeyPatch.context() as patch:
        for name, end_of in ends.items():
            patch.setattr(REAL_FILES, name, refusing(getattr(REAL_FILES, name), end_of))
        yield


class Decay(Feature):
    async def configure(self, nodes):
        nodes.settings["storage.scrub_interval_hours"] = SCRUB_HOURS  # nobody may read some of the damaged bytes

    async def start(self):
        self.rot = BitRot(read_file)
        self.applied = {}
        """The highest index that each member is known to have applied since it last lost its disk."""

    def steps(self):
        return {self.damage_several_members if self.app.nodes.is_cluster else self.damage_the_only_copy: 1.5}

    # -- the topic ---------------------------------------------------------------------------------------------------
    async def create_topic(self):
        await self.app.nodes.start_all()
        await self.api("POST", "/broker/topics", {"name": TOPIC, "partitions": 1})
        self.records, self.erasures = [], []
        self.secrets = {user: f"decayed-{next(self.app.numbers)}-" for user in USERS}
        await self.produce(40)
        if self.random.random() < 0.6:  # lets the segments be packed
            await self.app.pass_time(1)
            await self.produce(1)
            await trio.sleep(25)

    async def produce(self, count):
        for _ in range(count):
            user = self.random.choice(USERS)
            value = (self.secrets[user] + self.random.randbytes(self.random.choice([20, 5000])).hex()).encode()
            await self.client.topic(TOPIC).send(value, key=user)
            self.records.append((user, value))

    async def erase(self):
        user = self.random.choice(USERS)
        erasure = await self.api("POST", "/broker/erase", {"keys": [user], "topics": [TOPIC]})
        await self.app.erasure_began()
        self.records = [(key, b"" if key == user else value) for key, value in self.records]
        self.erasures.append((erasure["id"], [self.secrets[user].encode()]))
        self.secrets[user] = f"decayed-{next(self.app.numbers)}-"

    async def read_from(self, node, offset=0):
        """Return a member's own copies of the records from ``offset``, up to the first that it reports as damaged."""
        values = []
        while offset + len(values) < len(self.records):
            target = f"{PATH}/0/records?offset={offset + len(values)}&limit=1&consistency=local"
            response = await self.app.request("GET", target, node=node)
            if response.status == (503 if self.app.nodes.is_cluster else 500):
                assert response.json()["error"] == "storage_damaged", response
                break
            (message,) = response.json()["messages"]
            values.append(message.get("value", "").encode())
        return values

    def expected(self, offset=0):
        return [value for _, value in self.records[offset:]]

    # -- faults ------------------------------------------------------------------------------------------------------
    def holders(self):
        for name, running in self.app.nodes.running.items():
            if not running.node.driver.consensus.damaged:
                self.applied[name] = max(self.applied.get(name, 0), running.node.broker.applied_index)
        return self.applied

    def flip_a_bit(self, name, is_allowed, index_share=0.0):
        """Flip a bit in one of a member's checkpointed segments, and return the flip if ``is_allowed`` accepted one."""
        directory = self.app.nodes.data_dir(name)
        checkpointed = max((int(path.stem[-16:], 16) for path in directory.glob("checkpoints/*.ckp")), default=0)
        paths = sorted(map(str, directory.glob("log/seg-*.log")))
        for _ in range(50 if paths else 0):
            path = self.random.choice(self.random.choice([paths, paths[-6:]]))
            flip = self.rot.choose(self.random, name, path, index_share=index_share)
            if flip is None or flip.layout.end_index > checkpointed or not is_allowed(flip):
                continue
            with suppress(FileNotFoundError), open(path, "r+b", buffering=0) as file:
                if file.read().endswith(flip.trailer):  # otherwise a thread has just replaced the file
                    os.pwrite(file.fileno(), bytes([flip.damaged_byte]), flip.position)
                    self.rot.add(flip)
                    self.note("  flipped", flip)
                    return flip
        return None

    async def flip_bits(self):
        holders = self.holders()
        for name in self.random.choice([sorted(holders), self.random.sample(sorted(holders), 1)]):
            for _ in range(self.random.randint(1, 3)):
                self.flip_a_bit(name, lambda flip: self.rot.leaves_good_copies(holders, flip), index_share=0.1)

    async def all_running(self):
        """Start the members that are away. Unlike ``Nodes.start_all``, this does not wait for them to catch up."""
        nodes = self.app.nodes
        for name in nodes.names:
            if name not in nodes.running:
                await nodes.start(name)

    async def stop_a_member(self):
        nodes = self.app.nodes
        await nodes.start_all()
        name = self.random.choice([one for one in nodes.names if one != ENTRY])
        self.holders()
        self.note("  stopping", name, "leader:", name == nodes.leader_name)
        await nodes.stop(name, is_orderly=self.random.random() < 0.5)
        self.app.leader_changed()
        return name

    async def be_away(self):
        await self.stop_a_member()
        await self.flip_bits()
        if self.app.nodes.settings["cluster.write_mode"] != "sync-all":
            await self.produce(20)
        await self.all_running()

    async def lose_a_disk(self):
        name = await self.stop_a_member()
        others = {other: index for other, index in self.holders().items() if other != name}
        if self.rot.leaves_good_copies(others):
            self.note("  losing the disk of", name)
            self.app.nodes.lose_disk(name)
            del self.applied[name]
            await self.flip_bits()
        await self.all_running()

    async def restart_all(self):
        await self.app.nodes.start_all()
        self.holders()
        await self.app.nodes.stop_all(is_orderly=self.random.random() < 0.5)
        await self.flip_bits()
        await self.all_running()
        self.app.leader_changed()

    async def fill_a_disk(self):
        nodes = self.app.nodes
        await nodes.start_all()
        with full_disk(nodes.data_dir(self.random.choice(nodes.names))):
            await self.flip_bits()
            await trio.sleep(SCRUB_HOURS * 3600 + 10)
        self.app.leader_changed()

    async def read(self):
        """Damage may hide records for a while, but never changes one."""
        await self.app.nodes.start_all()
        for name in self.app.nodes.names:
            found = await self.read_from(name)
            assert found == self.expected()[: len(found)], f"{name} returned a wrong record"

    # -- steps -------------------------------------------------------------------------------------------------------
    async def damage_several_members(self):
        nodes = self.app.nodes
        await self.create_topic()
        await nodes.settle()
        self.applied = {}
        incarnations = {name: running.node.broker.store.incarnation for name, running in nodes.running.items()}
        errors_by_event = {
            self.be_away: SNAPSHOT_ERRORS,
            self.lose_a_disk: SNAPSHOT_ERRORS,
            self.restart_all: SNAPSHOT_ERRORS,
            self.fill_a_disk: (DISK_FULL, *SNAPSHOT_ERRORS),
            self.erase: (),
            self.read: (),
        }
        events = self.random.sample(list(errors_by_event), self.random.randint(0, 4))
        tolerated = []
        for event in events or [self.read]:
            self.note(" ", event.__name__)
            tolerated += errors_by_event[event]  # an event's effects last until the cluster has healed
            with expecting_damage(self.app, *tolerated):
                await self.flip_bits()
                await event()
        with expecting_damage(self.app, *tolerated):
            await self.wait_until_healed()
            await self.produce(1)  # a member that has used its reserve may still log that its disk is full
            await nodes.settle()
        for name, running in nodes.running.items():
            assert await self.read_from(name) == self.expected(), f"{name} has lost or changed a record"
            has_kept_its_log = running.node.broker.store.incarnation == incarnations[name]
            assert has_kept_its_log or self.lose_a_disk in events, f"flipped bits cost {name} its log"
        self.app.effects.update(["segment_repair", "record_copies"])
        with self.app.errors.expecting(DISK_FULL if self.fill_a_disk in events else None):
            await self.finish()

    async def damage_the_only_copy(self):
        await self.create_topic()
        uid = self.app.nodes.running[ENTRY].node.broker.state.catalogue.by_name[TOPIC].partitions[0].uid
        flip = self.flip_a_bit(ENTRY, lambda flip: {record[0] for record in flip.span.records} == {uid})
        with expecting_damage(self.app, "records responded with 500"):
            if flip is not None:
                first, last = min(flip.span.records)[1], max(flip.span.records)[1]
                for event in self.random.sample([self.app.restart, self.erase], self.random.randint(0, 2)):
                    await event()
                found = await self.read_from(ENTRY)
                assert len(found) >= first and found == self.expected()[: len(found)], "earlier records are affected"
                assert await self.read_from(ENTRY, last + 1) == self.expected(last + 1), "later records are affected"
                await self.api("POST", "/broker/delete-before", {"topic": TOPIC, "partition": 0, "before_offset": last + 1})
            await self.wait_until_healed()
        await self.finish()

    def reported_damage(self):
        known = [running.node.broker.known_damage for running in self.app.nodes.running.values()]
        return [damage.descriptions() for damage in known if damage.files]

    async def wait_until_healed(self):
        nodes = self.app.nodes
        await nodes.start_all()
        while left := self.rot.remaining() or self.reported_damage():
            self.note("  waiting for", left[0])
            await trio.sleep(20)
        await nodes.settle()

    async def finish(self):
        nodes = self.app.nodes
        for erasure_id, secrets in self.erasures:
            await self.app.wait_until_erased(erasure_id, secrets)
        await self.api("DELETE", PATH)
        await nodes.stop_all(is_orderly=True)
        for name in nodes.names:
            assert not (damages := verify(str(nodes.data_dir(name))).damages), damages
        await nodes.start_all()
        self.app.leader_changed()
        await self.app.check()
