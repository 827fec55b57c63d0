"""Clients that store records of a few people and erase them again, with the real task that writes the files of each node anew.

The judge remembers every record and by which entry it was erased. A node that has applied that entry shows an empty record at its
offset, all others are as they were sent. Where a node says that it is done, no file on its disk has what was erased, and none has
after a power cut either. Must not know: how records are hidden, or which files are written anew.
"""

from __future__ import annotations

import random
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

from ayder.broker import record_reader
from ayder.model.commands import CreateTopic, Retention
from ayder.model.entries import LogIndex, NodeId
from ayder.model.erasure import Erasure, digest_of
from ayder.model.errors import AyderError
from ayder.model.records import Record
from ayder.model.runs import Run, encode_records
from tests.system.sim.aof_disk import AofDisk

if TYPE_CHECKING:
    from tests.system.sim.node import SimNode
    from tests.system.sim.world import World

__all__ = ["PERSON", "SALT", "ErasingClients"]

FAR_NS = 1 << 62
PERSON = b"P"
"""Values of these clients begin so; nobody else writes any to their topic."""
TOPIC = "people"
PEOPLE = (b"ann", b"bob", b"eve")
SALT = b"s" * 16


class _Waiter:
    """Nobody waits for an answer to a record: the log says what is there."""

    early = done = False
    deadline_ns = FAR_NS

    def appended(self, base_offset: int, count: int, log_index: int, duplicate: bool) -> None:
        """See ``AppendWaiter``."""

    def applied(self, result: object, log_index: int) -> None:
        """See ``ResultWaiter``."""

    def failed(self, error: AyderError) -> None:
        """See ``AppendWaiter``."""


@attrs.define(slots=True)
class _Held:
    """A record as it was sent."""

    key: bytes
    value: bytes
    erased_by: LogIndex = 0
    """The first entry that erased it; 0: none has."""


class ErasingClients:
    """All of them, and their judge."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._rng = rng
        self._sent = 0
        self._leader_hint: NodeId | None = None
        self._held: dict[int, list[_Held]] = {}
        """By partition uid and offset."""
        self._confirmed: LogIndex = 0
        """Up to which erasure a leader has said that all is done."""
        self.erasures = self.cleaned = 0
        """Answered ones; how often a node was done."""

    def start(self, count: int) -> None:
        """Let them come one after the other."""
        for _ in range(count):
            self._world.schedule(self._rng.uniform(0, 200), self._go_on)

    def _go_on(self) -> None:
        world, rng = self._world, self._rng
        target = self._leader_hint if self._leader_hint and rng.random() < 0.9 else rng.choice(sorted(world.nodes))
        node = world.nodes[target]
        if node.core is not None and world.now >= node.paused_until:
            self._leader_hint = target if node.core.leadership is not None else node.core.leader_id
            world.act(node, self._call, node)
            self._look_at(node)
        world.schedule(rng.expovariate(1 / world.knobs.think_ms), self._go_on)

    def _call(self, node: SimNode) -> None:
        broker, rng = node.broker, self._rng
        topic = broker.state.catalogue.by_name.get(TOPIC)
        try:
            if topic is None:
                broker.proposals.admit(600).add_command(CreateTopic(TOPIC, 2, "sealed", Retention(), None, 10, 10**9), _Waiter())
            elif rng.random() < 0.12 and node.house is not None and node.driver_ready:
                node.house.start(self._erase(node, rng.choice(PEOPLE), topic.topic_id))
            else:
                values = [PERSON + b"%08d/" % (self._sent + n) for n in range(rng.randrange(1, 4))]
                records = [Record(value, rng.choice((b"", *PEOPLE))) for value in values]
                self._sent += len(records)
                uid = topic.partitions[rng.randrange(2)].uid
                broker.produce_run(uid, encode_records(topic.topic_id, uid & 0xFFFF, records), _Waiter())
        except AyderError:
            pass  # it was not sent

    async def _erase(self, node: SimNode, key: bytes, topic_id: int) -> None:
        assert node.house is not None
        eraser = node.house.eraser
        before = {uid: len(held) for uid, held in self._held.items()}
        try:
            eraser.prepare()
            erasure = await eraser.begin([key], [topic_id], deleted={})
        except AyderError:
            return
        self.erasures += 1
        for uid, count in before.items():
            for offset, one in enumerate(self._held[uid][:count]):
                if one.key == key:
                    assert 0 < one.erased_by <= erasure.index, ("T-3: answered, and a record is left out", node, uid, offset, one)
                    self.read(node, uid, offset)

    # -- judged -------------------------------------------------------------------------------------------------------
    def appended(self, run: Run) -> None:
        """These records were committed."""
        held = self._held.setdefault(run.uid, [])
        held += [_Held(key, value) for key, value in zip(run.keys(0, run.count), run.values(0, run.count), strict=True)]

    def erased(self, erasure: Erasure) -> None:
        """An erasure was committed, after all records so far."""
        for held in self._held.values():
            for one in held:
                if one.key and not one.erased_by and digest_of(erasure.salt, one.key) in erasure.digests:
                    one.erased_by = erasure.index

    def knows(self, uid: int) -> bool:
        """Whether this is a partition of the topic."""
        return uid in self._held

    def read(self, node: SimNode, uid: int, offset: int) -> None:
        """A reader looks at a record that the node has applied."""
        held = self._held[uid][offset]
        seen = _seen(node, uid, offset)
        if seen is None:
            assert node.broker.may_lack_records, ("C-1: a record is gone", node, uid, offset)
            return
        is_erased = bool(held.erased_by) and held.erased_by <= node.state.applied_index
        wanted = (b"", b"") if is_erased else (held.key, held.value)
        assert seen == wanted, ("T-3: another record than is left", node, uid, offset, seen, held)

    def _look_at(self, node: SimNode) -> None:
        """A leader that says "done" says it of all members."""
        if node.house is not None and node.driver_ready:
            until = min(node.house.eraser.reached().values())
            if until > self._confirmed:
                self._confirmed = until
                for name in node.house.eraser.reached():
                    self._judge_files(self._world.nodes[name], until, but="")

    def done(self, node: SimNode) -> None:
        """A node has written its files anew. What it is sent may still hold records: then it does not tell others.

        Files that were put aside because of damage stay for people.
        """
        self.cleaned += 1
        self._judge_files(node, node.broker.erased.done_index, but="/incoming/")

    def _judge_files(self, node: SimNode, until: LogIndex, *, but: str) -> None:
        gone = [one.value for held in self._held.values() for one in held if 0 < one.erased_by <= until]
        assert isinstance(node.disk, AofDisk)
        files = node.disk.files
        for where, names, inodes in (("cache", files.names, files.inodes), ("disk", files._durable.names, files._durable.inodes)):
            for name, inode in names.items():
                swept = where == "disk" and name.split("/")[2] in ("incoming", "outgoing")  # a start removes them
                if swept or name.endswith(".lost") or (but and but in name):
                    continue
                content = bytes(inodes.get(inode, b""))
                left = [value for value in gone if value in content] if PERSON in content else []
                assert not left, ("T-3: done, and a file has what was erased", node, where, name, left)


def _seen(node: SimNode, uid: int, offset: int) -> tuple[bytes, bytes] | None:
    """Key and value as ``Fetcher`` finds them: in memory, else on disk behind the mask."""
    broker = node.broker
    cached = broker.tail.find(uid, offset)
    if cached is None:
        read: Any = partial(broker.store.read_runs, uid, offset, max_records=1, max_bytes=1)
        runs = record_reader._visible(read, broker.erased.mask, ())
        cached = next((one for one in runs if one.base_offset <= offset < one.end_offset), None)
    if cached is None:
        return None
    at = offset - cached.base_offset
    return cached.run.keys(at, at + 1)[0], cached.run.value(at)
