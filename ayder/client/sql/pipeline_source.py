"""Reads the source topic of a SQL pipeline as JSON objects, and tracks its *position*: a consumer group's committed offsets.

Partitions are merged by timestamp, so that the output keeps the order of event time, on which later windows rely.

The pipeline must notice if retention deletes records that it has not read. A new group starts at the oldest retained record of
each partition, and its first transaction commits all those start offsets except 0. From then on, every partition has a known
next offset (0 if none is committed), and records were lost if the partition begins after it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from ayder.client.errors import NotFound, Refused
from ayder.client.reading import Options, Reader
from ayder.client.records import Record
from ayder.client.requests.plans import Plan
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of
from ayder.client.requests.session import path_segment
from ayder.client.sql.pipeline_types import Fields, undeclared
from ayder.client.sql.topic_copy import decode_export
from ayder.client.sql.value_types import REJECTED

_BATCH_RECORDS: Final = 7000
_BATCH_BYTES: Final = 4 << 20
_SAMPLE_RECORDS: Final = 100_000
_SAMPLE_BYTES: Final = 32 << 20
_NO_COMMIT: Final = -1
_check_object = msgspec.json.Decoder(msgspec.defstruct("AnyObject", [], gc=False)).decode


class Overtaken(Exception):
    """Retention has deleted records that the reader had not reached."""


class SchemaChanged(Exception):
    """The source's values now have other types than when it was opened."""


class Batch(NamedTuple):
    """Records, with their decoded values and errors. A record that is skipped, such as an erased one, has neither."""

    records: list[Record]
    values: list[bytes]
    """Each record's value as a JSON object, or empty."""
    errors: list[str]
    """Why each record's value cannot be decoded, or empty."""
    unknown_to_schema: list[str]
    """For each Protobuf value with fields that its schema lacks, the name of that schema. Otherwise empty."""

    def part(self, start: int, stop: int | None) -> Batch:
        part = slice(start, stop)
        return Batch(self.records[part], self.values[part], self.errors[part], self.unknown_to_schema[part])


class Source:
    """A topic and a group's position in it. Its attributes are valid after ``open``."""

    def __init__(self, policy: RetryPolicy, topic: str, group: str, *, skips_tombstones: bool) -> None:
        self.committed: dict[int, int] = {}
        """The last processed offset of each partition that has one."""
        self.declared_fields: Fields = {}
        """The fields of the topic's schema."""
        self.opened_as: dict[str, Any] = {}
        """The topic's description from before any of the buffered records were read."""
        self._policy = policy
        self._topic = topic
        self._group = group
        self._skips_tombstones = skips_tombstones
        self._path = f"/broker/topics/{path_segment(topic)}"
        self._sampled: deque[Batch] = deque()
        """Batches that have been read for a sample, and are the next to be processed."""
        self._starts: dict[int, int] = {}
        """Where a new group starts in each partition, until its first transaction."""
        self._provisional: set[int] = set()
        """Partitions whose start will be set to the first record that is read, because retention may delete more until then."""
        self._initially_empty: set[int] = set()
        """The partitions that were empty when a new group first looked at them."""
        self._info: dict[str, Any] = {}
        self._reader = self._new_reader(None, follow=False)

    @property
    def partitions(self) -> int:
        return len(self._info["partitions"])

    @property
    def has_schema(self) -> bool:
        return "schema" in self._info

    def _get(self, path: str) -> Plan[Any]:
        return self._policy.execute(Call("GET", path, json_of, changes=False))

    def _new_reader(self, start: str | None, *, follow: bool) -> Reader[Record]:
        def record(*fields: Any, topic_id: str = "") -> Record:
            return Record(*fields)

        return Reader(self._policy, self._topic, record, Options(start, follow, None, None, self._group))

    def _describe(self) -> Plan[None]:
        info = yield from self._get(self._path)
        if self._info and info.get("topic_id") != self._info.get("topic_id"):
            text = f"topic {self._topic!r} was deleted and recreated; start the pipeline again to read the new topic"
            raise NotFound(text, code="topic_made_anew", details={"topic": self._topic})
        self._info = info

    def _next_offset(self, partition: int) -> int:
        """Return the offset of the first record that the group has yet to process."""
        return self.committed[partition] + 1 if partition in self.committed else self._starts.get(partition, 0)

    def _choose_starts(self) -> None:
        """If the group has no committed offsets, start it at the oldest retained offset of each partition.

        A partition that was empty keeps its earlier start, so that the deletion of records that arrived later is noticed.
        """
        self._provisional = set()
        if self.committed:
            self._starts = {}
            self._initially_empty = set()
            return
        for partition in self._info["partitions"]:
            number = partition["partition"]
            if number not in self._initially_empty:
                self._starts[number] = partition["log_start_offset"]
                if partition["log_start_offset"] == partition["high_watermark"]:
                    self._initially_empty.add(number)
                else:
                    self._provisional.add(number)

    def _lost(self) -> dict[str, Any] | None:
        """Return the description of a partition in which records were deleted before the group had processed them."""
        for partition in self._info["partitions"]:
            if self._next_offset(partition["partition"]) < partition["log_start_offset"]:
                return dict(partition)
        return None

    def open(self, *, follow: bool) -> Plan[None]:
        """Start to read at the group's position. Raises ``Refused`` if the records there have been deleted."""
        yield from self._describe()
        self.opened_as = self._info
        self.committed = {}
        self._sampled.clear()
        with suppress(NotFound):
            for status in (yield from self._get(f"/broker/groups/{path_segment(self._group)}"))["partitions"]:
                if status["topic"] == self._topic and status["committed_offset"] not in (None, _NO_COMMIT):
                    self.committed[status["partition"]] = status["committed_offset"]
        self._choose_starts()
        if lost := self._lost():
            number = lost["partition"]
            start = lost["log_start_offset"]
            raise Refused(
                f"offsets {self._next_offset(number)} to {start - 1} of partition {number} of {self._topic!r} were deleted "
                "before the pipeline read them. To go on without them, run: "
                f"ayder group seek {self._group} {self._topic} earliest -p {number}",
                code="offset_out_of_range",
                details={"topic": self._topic, "partition": number, "log_start_offset": start},
            )
        self.declared_fields = yield from self._schema_fields()
        self._reader = self._new_reader(None, follow=follow)

    def _schema_fields(self) -> Plan[Fields]:
        kind = (yield from self._get(f"{self._path}/value-type"))["type"] if self.has_schema else None
        fields: Fields = undeclared(kind.get("struct", {})) if isinstance(kind, dict) else {}
        return fields

    def sample(self) -> Plan[list[Batch]]:
        """Return the first records that the group has yet to process, or the newest ones if there are none."""
        ends = {partition["partition"]: partition["high_watermark"] for partition in self._info["partitions"]}
        has_backlog = any(self._next_offset(number) < end for number, end in ends.items())
        reader = self._reader if has_backlog else self._new_reader("tail:1000", follow=False)
        batches = []
        records = 0
        size = 0
        while records < _SAMPLE_RECORDS and size < _SAMPLE_BYTES and (batch := (yield from self._read(reader))) is not None:
            batches.append(batch)
            records += len(batch.records)
            size += sum(len(record.value) for record in batch.records)
            if not reader.has_backlog:
                break
        if has_backlog:
            self._sampled += batches
        return batches

    def next_batch(self) -> Plan[Batch | None]:
        """Return the next batch, which may be empty, or ``None`` at the end.

        The earlier batches must have been committed. Raises ``Overtaken``, ``SchemaChanged`` or ``AyderError``.
        """
        batch = self._sampled.popleft() if self._sampled else (yield from self._read(self._reader))
        expected = {number: self._next_offset(number) for number in range(self.partitions)}
        has_gap = False  # redriven copies for other groups also leave gaps, so a gap is only a reason to check
        for record in batch.records if batch else ():
            has_gap = has_gap or record.offset > expected[record.partition]
            expected[record.partition] = record.offset + 1
        if batch is None:
            yield from self._describe()
        if (has_gap or batch is None) and self._lost():
            raise Overtaken
        return batch

    def _read(self, reader: Reader[Record]) -> Plan[Batch | None]:
        """Return a reader's next records, without waiting for more once there are some."""
        page = yield from reader.next_page()
        if page is None:
            return None
        records = list(page)
        size = sum(len(record.value) for record in page)
        while page and reader.has_backlog and len(records) < _BATCH_RECORDS and size < _BATCH_BYTES:
            page = (yield from reader.next_page()) or ()
            records += page
            size += sum(len(record.value) for record in page)
        if records:
            yield from self._describe()
        if self._provisional and reader is self._reader:
            for record in records:
                if record.partition in self._provisional:
                    self._provisional.remove(record.partition)
                    self._starts[record.partition] = record.offset
        batch = yield from self._decoded(records)
        if records and (yield from self._schema_fields()) != self.declared_fields:  # afterwards, so that no version is missed
            raise SchemaChanged
        return batch

    def _decoded(self, records: list[Record]) -> Plan[Batch]:
        """Return the records with their values as JSON objects. Values in other formats are decoded by a topic export."""
        batch = Batch(records, [b""] * len(records), [""] * len(records), [""] * len(records))
        undecoded: dict[int, dict[int, int]] = {}
        """For each partition, the index of each record by its offset."""
        has_schema = self.has_schema or self._info.get("had_schema")
        for index, record in enumerate(records):
            if record.headers and _is_redriven_or_erased(record):
                continue
            if self._skips_tombstones and is_tombstone(record):
                continue
            is_plain = not has_schema and "ayder-first-written" not in record.headers  # a dead letter has its original's schema
            if is_plain and _is_object(record.value):
                batch.values[index] = record.value
            else:
                undecoded.setdefault(record.partition, {})[record.offset] = index
        for partition, indexes in undecoded.items():
            wanted = {"partition": partition, "offset": min(indexes), "end_offset": max(indexes) + 1, "metadata": 1}
            request = Call("GET", f"{self._path}/export", lambda reply: decode_export(reply.body), wanted, changes=False)
            try:
                lines = yield from self._policy.execute(request)
            except Refused as error:
                if error.code != "offset_out_of_range":
                    raise
                raise Overtaken from error
            for line in lines:
                if line.offset in indexes and _is_object(value := bytes(line.value)):
                    batch.values[indexes[line.offset]] = value
                    batch.unknown_to_schema[indexes[line.offset]] = line.unknown_to_schema
                elif line.offset in indexes:
                    batch.errors[indexes[line.offset]] = line.error or "the value is not an object"
        return batch

    def commits(self, records: Sequence[Record]) -> list[dict[str, Any]]:
        """Return the operations that move the group past these records, unless another client has moved it."""
        common = {"topic": self._topic, "group": self._group}
        if "topic_id" in self._info:
            common["topic_id"] = self._info["topic_id"]
        operations = []
        for number, offset in self._positions_after(records).items():
            expected = self.committed.get(number, _NO_COMMIT)
            operations.append({"commit": {**common, "partition": number, "offset": offset, "expected_offset": expected}})
        return operations

    def advance(self, records: Sequence[Record]) -> None:
        """Note that these records have been committed."""
        self.committed |= self._positions_after(records)
        self._starts = {}
        self._provisional = set()
        self._initially_empty = set()

    def _positions_after(self, records: Sequence[Record]) -> dict[int, int]:
        starts = {number: start - 1 for number, start in self._starts.items() if start}
        return starts | {record.partition: record.offset for record in records}


def is_tombstone(record: Record) -> bool:
    return any(name.lower() == "ayder-tombstone" for name in record.headers)


def is_empty_tombstone(record: Record) -> bool:
    return not record.value and is_tombstone(record)


def _is_redriven_or_erased(record: Record) -> bool:
    return bool(record.headers.get("ayder-only-for")) or record.is_erased


def _is_object(value: bytes) -> bool:
    try:
        _check_object(value if value.isascii() else value.decode())
    except REJECTED:
        return False
    return True
