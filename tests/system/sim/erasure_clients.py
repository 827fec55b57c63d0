"""Simulated clients that produce records for a few people and then erase them, using each node's real ``Eraser``.

The oracle remembers every record and the log entry that erased it, and checks two invariants. A node that has applied that
entry returns an empty record at the erased offset and all other records unchanged. Once a node reports that an erasure is
complete, none of its files contains the erased data, even after a power cut.

Depending on the knobs, their topic has retention limits, and they commit for consumer groups that they then abandon.
``retention_model.py`` checks the resulting deletions.
"""

from __future__ import annotations

import random
import re
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

from ayder.broker.reading import record_reader
from ayder.model.commands import LEVEL_3, QUEUE_OPS, CommitOffset, CommitOffsets, CreateTopic, PutQueue, QueueSettings, Retention
from ayder.model.entries import LogIndex, NodeId
from ayder.model.erasure import Erasure
from ayder.model.errors import AyderError, CorruptLog
from ayder.model.owners import digest_of
from ayder.model.queue_ops import QUEUE_HEAD, QueueOp, QueueOpKind, encode_op
from ayder.model.records import Record
from ayder.model.runs import Run, encode_records
from tests.support.stored_bytes import revealed
from tests.system.sim.aof_disk import AofDisk

if TYPE_CHECKING:
    from tests.system.sim.node import SimNode
    from tests.system.sim.world import World

__all__ = ["PERSON", "SALT", "ErasingClients"]

FAR_NS = 1 << 62
PERSON = b"P"
"""Prefix of every value that these clients produce. No other client writes to their topic."""
VALUE = re.compile(PERSON + rb"\d{8}/")
TOPIC = "people"
PEOPLE = (b"ann", b"bob", b"eve")
SALT = b"s" * 16


class _Waiter:
    """A waiter that ignores all results, because the oracle learns the outcome from the committed log."""

    early = done = False
    deadline_ns = FAR_NS

    def appended(self, base_offset: int, count: int, log_index: int, duplicate: bool) -> None:
        """Ignore the result."""

    def applied(self, result: object, log_index: int) -> None:
        """Ignore the result."""

    def failed(self, error: AyderError) -> None:
        """Ignore the result."""


@attrs.define(slots=True)
class _ProducedRecord:
    """A record as it was produced."""

    key: bytes
    value: bytes
    erased_by: LogIndex = 0
    """Index of the first entry that erased the record, or 0 if it has not been erased."""


class ErasingClients:
    """The erasure clients of one run, and their oracle."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._rng = rng
        self._sent = 0
        self._leader_hint: NodeId | None = None
        self._held: dict[int, list[_ProducedRecord]] = {}
        """All committed records, by partition uid and offset."""
        self._confirmed: LogIndex = 0
        """Index of the latest erasure that a leader has reported as complete on all members."""
        self.queue_commands = 0
        self.erasures = self.cleaned = 0
        """Number of acknowledged erasures, and number of times a node finished rewriting its files."""

    def start(self, count: int) -> None:
        """Start ``count`` clients at random times."""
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
        broker, rng, knobs = node.broker, self._rng, self._world.knobs
        topic = broker.state.catalogue.by_name.get(TOPIC)
        try:
            if topic is None:
                retention = Retention(knobs.retention_ms or None, knobs.retention_bytes or None)
                broker.proposals.admit(600).add_command(CreateTopic(TOPIC, 2, "sealed", retention, None, 10, 10**9), _Waiter())
            elif rng.random() < 0.12 and node.house is not None and node.driver_ready:
                node.house.start(self._erase(node, rng.choice(PEOPLE), topic.topic_id), "erase")
            elif knobs.queue_ops and broker.state.level >= LEVEL_3 and rng.random() < 0.5:
                self._use_queue(node, topic.topic_id)
            elif knobs.group_idle_ms and rng.random() < 0.1:
                group = self._world.retention.abandoned_group()
                broker.proposer.propose(CommitOffsets((CommitOffset(topic.topic_id, 0, group, 0),)))
            else:
                values = [PERSON + b"%08d/" % (self._sent + n) for n in range(rng.randrange(1, 4))]
                records = [Record(value, rng.choice((b"", *PEOPLE))) for value in values]
                self._sent += len(records)
                uid = topic.partitions[rng.randrange(2)].uid
                broker.produce_run(uid, encode_records(topic.topic_id, uid & 0xFFFF, records), _Waiter())
        except AyderError:
            pass  # the request was rejected before it was proposed

    def _use_queue(self, node: SimNode, topic_id: int) -> None:
        """Submit operations of any kind near a queue's frontier. Their outcomes enter the state hash, which nodes must share."""
        rng, queues = self._rng, node.broker.state.queues
        if (queue := queues.by_name.get((topic_id, "workers"))) is None:
            node.broker.proposer.propose(PutQueue(topic_id, "workers", QueueSettings()))
            return
        frontier = queue.in_flight[topic_id << 16].frontier
        ops = [QueueOp(QueueOpKind.LEASE, 0, frontier, 1, 0, rng.choice((1, 200)))]
        for kind in rng.sample(list(QueueOpKind), 4):
            reason = b"reason" if kind is QueueOpKind.NOTE_FAILURE else b""
            offset = max(0, frontier + rng.choice((-1, 0, 0, 2)))
            ops.append(QueueOp(kind, 0, offset, 1, queues.last_lease + 1, rng.choice((0, 1)), data=reason))
        node.broker.submit(QUEUE_OPS, QUEUE_HEAD.pack(queue.queue_id) + b"".join(map(encode_op, ops)), None)
        self.queue_commands += 1

    async def _erase(self, node: SimNode, key: bytes, topic_id: int) -> None:
        assert node.house is not None
        eraser = node.house.parts.eraser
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
                    assert 0 < one.erased_by <= erasure.index, (
                        "T-3: an acknowledged erasure missed a record",
                        node,
                        uid,
                        offset,
                        one,
                    )
                    if offset >= node.state.catalogue.by_id[topic_id].partitions[uid & 0xFFFF].log_start_offset:
                        self.read(node, uid, offset)

    # -- invariant checks ---------------------------------------------------------------------------------------------
    def appended(self, run: Run) -> None:
        """Remember a run of committed records."""
        held = self._held.setdefault(run.uid, [])
        held += [_ProducedRecord(key, value) for key, value in zip(run.keys(0, run.count), run.values(0, run.count), strict=True)]

    def erased(self, erasure: Erasure) -> None:
        """Mark the matching records as erased. The erasure was committed after all the records seen so far."""
        for held in self._held.values():
            for one in held:
                if one.key and not one.erased_by and digest_of(erasure.salt, one.key) in erasure.digests:
                    one.erased_by = erasure.index

    def knows(self, uid: int) -> bool:
        """Return whether a partition belongs to the topic of these clients."""
        return uid in self._held

    def read(self, node: SimNode, uid: int, offset: int) -> None:
        """Read a record that the node has applied, and check that it is either erased or unchanged, as expected."""
        held = self._held[uid][offset]
        try:
            seen = _seen(node, uid, offset)
        except CorruptLog as error:
            self._world.oracle.read_failed(node, uid, offset, error)
            return
        if seen is None:
            assert node.broker.may_lack_records, ("C-1: a record is gone", node, uid, offset)
            return
        if held.erased_by and seen == (b"", b"") and self._world.decay.flips:
            return  # a repair may bring in a committed erasure before this node has applied it (ADR 0045)
        is_erased = bool(held.erased_by) and held.erased_by <= node.state.applied_index
        wanted = (b"", b"") if is_erased else (held.key, held.value)
        assert seen == wanted, ("T-3: read returned the wrong record", node, uid, offset, seen, held)

    def _look_at(self, node: SimNode) -> None:
        """If the leader reports a new erasure as complete, check the files of every member."""
        if node.house is not None and node.driver_ready:
            until = min(node.house.parts.eraser.reached().values())
            if until > self._confirmed:
                self._confirmed = until
                for name in node.house.parts.eraser.reached():
                    self._judge_files(self._world.nodes[name], until, but="")

    def done(self, node: SimNode) -> None:
        """Check the files of a node that has finished rewriting them.

        An incoming snapshot may still contain erased records, in which case the node does not report completion to its peers.
        Damaged files that were set aside are kept for the operator.
        """
        self.cleaned += 1
        self._judge_files(node, node.broker.erased.done_index, but="/incoming/")

    def _judge_files(self, node: SimNode, until: LogIndex, *, but: str) -> None:
        gone = {one.value for held in self._held.values() for one in held if 0 < one.erased_by <= until}
        assert isinstance(node.disk, AofDisk)
        files = node.disk.files
        for where, names, inodes in (("cache", files.names, files.inodes), ("disk", files._durable.names, files._durable.inodes)):
            for name, inode in names.items():
                swept = where == "disk" and name.split("/")[2] in ("incoming", "outgoing")  # removed at startup
                if swept or name.endswith(".lost") or (but and but in name):
                    continue
                content = revealed(bytes(inodes.get(inode, b"")))
                left = gone.intersection(VALUE.findall(content))
                if left:  # a flipped bit can turn a retained value into an erased one
                    left &= set(VALUE.findall(revealed(self._world.decay.without_flips(inodes[inode]))))
                assert not left, ("T-3: erased data remains in a file after completion", node, where, name, left)


def _seen(node: SimNode, uid: int, offset: int) -> tuple[bytes, bytes] | None:
    """Return a record's key and value as ``Fetcher`` would: from the cache, or from disk with erasures masked."""
    broker = node.broker
    cached = broker.tail.find(uid, offset)
    if cached is None:
        read: Any = partial(broker.store.read_runs, uid, offset, max_records=1, max_bytes=1)
        (runs,) = record_reader._read_each([read], broker.erased.mask, (), max_bytes=1)
        if isinstance(runs, CorruptLog):
            raise runs
        cached = next((one for one in runs if one.base_offset <= offset < one.end_offset), None)
    if cached is None:
        return None
    at = offset - cached.base_offset
    return cached.run.keys(at, at + 1)[0], cached.run.value(at)
