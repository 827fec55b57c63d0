"""The Spark data source: ``spark.read.format("ayder")``, ``readStream`` and ``writeStream`` for a node or a cluster.

It needs PySpark 4.2 or later and otherwise only the standard library, so that Spark can ship it to its workers as one file.

A Spark offset such as ``{"0": 1500, "1": 1498, "topic_id": "…"}`` holds the next offset of every partition, and the topic's ID to
detect a recreated topic. Each partition of a micro-batch is one task, which reads the same range again if Spark retries it.

A writing task splits its rows into *parts*, one per request. Each request's idempotency key identifies the query, micro-batch,
task and part. A replayed micro-batch is therefore written once, as long as the topic remembers the keys
(``topics.idempotency_window_entries``).
"""

from __future__ import annotations

import base64
import datetime
import http.client
import json
import ssl
import time
import urllib.parse
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pyspark import TaskContext
from pyspark.sql import Row
from pyspark.sql.datasource import (
    DataSource,
    DataSourceReader,
    DataSourceStreamReader,
    DataSourceStreamWriter,
    DataSourceWriter,
    InputPartition,
    WriterCommitMessage,
)
from pyspark.sql.streaming.datasource import ReadAllAvailable, ReadLimit, ReadMaxRows, SupportsTriggerAvailableNow
from pyspark.sql.types import StructType

__all__ = ["AyderDataSource"]

SCHEMA = "key binary, value binary, topic string, partition int, offset long, timestamp timestamp, headers map<string,string>"
_PAGE_RECORDS = 10_000
_PAGE_BYTES = 8 << 20
_PART_RECORDS = 5_000
_PART_BYTES = 4 << 20
_TIMEOUT_S = 30
"""Timeout, in seconds, of each read and write on a connection."""
_RETRY_PAUSE_S = 0.2
_MAX_REDIRECTS = 5
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_LAST_MS = 253_402_214_400_000
"""The last day that Spark can represent, 9999-12-31. Producers may set later timestamps."""
_RETRIED = (429, 500, 503, 504)
"""The statuses after which a request is retried."""
_TOPIC_ID = "topic_id"

# The special values in ``startingOffsets``, as in Spark's Kafka source.
_LATEST = -1
_EARLIEST = -2

_RECORDS_TYPE = "application/vnd.ayder.records+ndjson"
_Offset = dict[str, Any]
"""The next offset of each partition. The key ``_TOPIC_ID`` holds the topic's ID, unless a user wrote the offsets."""
_SparkRow = tuple[bytes | None, bytes, str, int, int, datetime.datetime, dict[str, str]]


class AyderError(Exception):
    """A read or write failed: the options are invalid, a node rejected the request, or no node responded in time."""


class _Client:
    """An HTTP client with one connection. It follows redirects to the leader and retries until a node responds."""

    def __init__(self, options: dict[str, str]) -> None:
        urls = options.get("url", "http://127.0.0.1:1109")
        self._urls = [urllib.parse.urlsplit(url.strip()) for url in urls.split(",")]
        self._token = options.get("token", "")
        self._retry_s = float(options.get("retrytimeoutms", "60000")) / 1000
        self._next_url = 0
        self._open: tuple[str, http.client.HTTPConnection] | None = None

    def call(self, method: str, path: str, body: bytes | None = None, kind: str = "application/json") -> dict[str, Any]:
        """Send a read, or a write with an idempotency key, and return the JSON response. Raises ``AyderError``."""
        deadline = time.monotonic() + self._retry_s
        while True:
            try:
                status, response = self._follow(method, path + ("" if body else _redirect(path)), body, kind)
                if status < 400:
                    return response
                if status not in _RETRIED:
                    raise AyderError(f"{method} {path}: {status} {response.get('error')}: {response.get('message')}")
                reason = f"{status} {response.get('error')}"
            except (OSError, http.client.HTTPException, ValueError) as error:
                reason = repr(error)
                self.close()
            if time.monotonic() > deadline:
                raise AyderError(f"{method} {path} still failed after {self._retry_s:.0f} s of retries: {reason}")
            self._next_url += 1
            time.sleep(_RETRY_PAUSE_S)

    def _follow(self, method: str, path: str, body: bytes | None, kind: str) -> tuple[int, dict[str, Any]]:
        url = self._urls[self._next_url % len(self._urls)]
        for _ in range(_MAX_REDIRECTS):
            status, location, response = self._send(url, method, path, body, kind)
            if status not in (307, 308) or not location:
                return status, response
            leader = urllib.parse.urlsplit(location)
            if url.scheme == "https" and leader.scheme != "https":
                raise AyderError(f"{method} {path}: not following a redirect to {leader.netloc}, which does not use HTTPS")
            url = leader
        return 503, {"error": "too_many_redirects"}

    def _send(
        self, url: urllib.parse.SplitResult, method: str, path: str, body: bytes | None, kind: str
    ) -> tuple[int, str | None, dict[str, Any]]:
        headers = {"Content-Type": kind}
        if self._token:
            headers["Authorization"] = f"Bearer {self._token}"
        connection = self._connection(url)
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        data = json.loads(response.read() or b"{}")
        return response.status, response.headers.get("Location"), data

    def _connection(self, url: urllib.parse.SplitResult) -> http.client.HTTPConnection:
        address = f"{url.scheme}://{url.netloc}"
        if self._open is not None and self._open[0] == address:
            return self._open[1]
        self.close()
        connection: http.client.HTTPConnection
        if url.scheme == "https":
            context = ssl._create_default_https_context()  # noqa: SLF001 - as in http.client; a program may replace it (PEP 476)
            if ssl._create_default_https_context is ssl.create_default_context:  # noqa: SLF001
                context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # accept a trusted certificate that is not a root CA
                context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the default from Python 3.13 on; many private CAs fail it
            connection = http.client.HTTPSConnection(url.hostname or "", url.port, timeout=_TIMEOUT_S, context=context)
        else:
            connection = http.client.HTTPConnection(url.hostname or "", url.port, timeout=_TIMEOUT_S)
        self._open = (address, connection)
        return connection

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._open is not None:
            self._open[1].close()
            self._open = None


def _redirect(path: str) -> str:
    """Return the query parameter that makes a follower redirect a read instead of rejecting it."""
    return "&redirect=1" if "?" in path else "?redirect=1"


@dataclass
class _Range(InputPartition):
    """The offsets of a partition that one task reads, from ``start`` (inclusive) to ``end`` (exclusive)."""

    partition: int
    start: int
    end: int
    topic_id: str | None = None


class _Topic:
    """Looks up and commits the offsets of a topic."""

    def __init__(self, options: dict[str, str]) -> None:
        self.options = options
        self.name = _topic_of(options)
        self.allows_data_loss = options.get("failondataloss", "true").lower() == "false"
        self.client = _Client(options)

    def describe(self) -> tuple[str, dict[str, tuple[int, int]]]:
        """Return the topic's ID and the current start and end offset of each partition.

        A topic that is kept only in memory reports an ``epoch``, which changes when it loses its records. That is used as its ID.
        """
        described = self.client.call("GET", f"/broker/topics/{_quoted(self.name)}")
        bounds = {str(p["partition"]): (p["log_start_offset"], p["high_watermark"]) for p in described["partitions"]}
        return described.get("epoch") or described[_TOPIC_ID], bounds

    def offsets(self, option: str) -> _Offset:
        """Resolve ``earliest``, ``latest``, or a JSON object of offsets in which omitted partitions default to the earliest."""
        topic_id, bounds = self.describe()
        keywords: dict[str, _Offset] = {"earliest": {}, "latest": dict.fromkeys(bounds, _LATEST)}
        given: _Offset = keywords[option] if option in keywords else json.loads(option)
        if unknown := given.keys() - bounds.keys() - {_TOPIC_ID}:
            raise AyderError(f"topic {self.name} has no partition {min(unknown)}")
        resolved: _Offset = {}
        for number, (start, end) in bounds.items():
            offset = int(given.get(number, _EARLIEST))
            if offset < _EARLIEST:
                raise AyderError(f"{offset} is not a valid offset; use -1 for the latest or -2 for the earliest")
            resolved[number] = {_LATEST: end, _EARLIEST: start}.get(offset, offset)
        topic_id = given.get(_TOPIC_ID, topic_id)
        return resolved if topic_id is None else {**resolved, _TOPIC_ID: topic_id}

    def resume_offsets(self, start: _Offset, end: _Offset) -> _Offset:
        """Return the offsets at which to resume, which are normally ``start``.

        If ``end`` shows that the topic was recreated or has lost records, raise ``AyderError``, or return the earliest offsets
        if ``failOnDataLoss`` is false.
        """
        # Resuming is safe if the topic's ID is unchanged and no partition ends before its start offset.
        ids = {offset[_TOPIC_ID] for offset in (start, end) if _TOPIC_ID in offset}
        if len(ids) < 2 and all(offset >= start.get(number, 0) for number, offset in _partition_offsets(end)):
            return start
        if not self.allows_data_loss:
            why = f"topic {self.name} was deleted and recreated, or has lost records, since the query reached offsets {start}"
            raise AyderError(f"{why}; use a new checkpoint, or set failOnDataLoss=false to read the topic from its beginning")
        return self.offsets("earliest")

    def was_recreated(self, part: _Range) -> bool:
        """Return whether the topic has been deleted and recreated since the offset range ``part`` was planned."""
        return part.topic_id is not None and self.describe()[0] != part.topic_id

    def commit(self, group: str, end: _Offset) -> None:
        """Commit the offsets that Spark has processed for a consumer group."""
        commits = [
            {"topic": self.name, "group": group, "partition": int(number), "next_offset": offset}
            for number, offset in _partition_offsets(end)
            if offset > 0
        ]
        if commits:
            self.client.call("POST", "/broker/commit", json.dumps(commits).encode())


def _topic_of(options: dict[str, str]) -> str:
    topic = options.get("topic", "")
    if not topic:
        raise AyderError("the option 'topic' is required")
    return topic


def _quoted(name: str) -> str:
    """Percent-encode a name as one path segment."""
    return urllib.parse.quote(name, safe="")


def _partition_offsets(offset: _Offset) -> list[tuple[str, int]]:
    """Return the (partition, offset) pairs of a Spark offset."""
    return [(number, at) for number, at in offset.items() if number != _TOPIC_ID]


def _ranges(start: _Offset, end: _Offset) -> list[InputPartition]:
    ranges = [_Range(int(number), start.get(number, 0), stop, end.get(_TOPIC_ID)) for number, stop in _partition_offsets(end)]
    return [part for part in ranges if part.end > part.start]


def _read(options: dict[str, str], part: _Range) -> Iterator[_SparkRow]:
    """Yield the records of a range in order. Records deleted by retention are an error unless ``failOnDataLoss`` is false."""
    topic = _Topic(options)
    offset = part.start
    if topic.was_recreated(part):
        if topic.allows_data_loss:
            return
        raise AyderError(f"topic {topic.name} was deleted before records {part.start} to {part.end - 1} were read")
    while offset < part.end:
        limit = min(_PAGE_RECORDS, part.end - offset)
        query = f"offset={offset}&limit={limit}&max_bytes={_PAGE_BYTES}&encoding=b64"
        try:
            page = topic.client.call("GET", f"/broker/topics/{_quoted(topic.name)}/{part.partition}/records?{query}")
        except AyderError as error:
            lowest = topic.describe()[1][str(part.partition)][0]
            if not topic.allows_data_loss or lowest <= offset:
                raise AyderError(
                    f"records {offset} to {part.end - 1} of partition {part.partition} cannot be read: {error}"
                ) from error
            offset = lowest
            continue
        for message in page["messages"]:
            if message["offset"] < part.end:
                yield _row(topic.name, message)
        if page["next_offset"] <= offset:
            raise AyderError(
                f"partition {part.partition} ends at offset {offset} instead of {part.end}; the topic may have been "
                "deleted and recreated"
            )
        offset = page["next_offset"]
    if topic.was_recreated(part):
        raise AyderError(f"topic {topic.name} was deleted and recreated while it was being read")


def _row(topic: str, message: dict[str, Any]) -> _SparkRow:
    key = message.get("key_b64")
    return (
        None if key is None else base64.b64decode(key),
        base64.b64decode(message["value_b64"]),
        topic,
        message["partition"],
        message["offset"],
        _EPOCH + datetime.timedelta(milliseconds=min(message["timestamp_ms"], _LAST_MS)),
        message.get("headers", {}),
    )


def _lowered(options: Mapping[str, str]) -> dict[str, str]:
    """Return the options as a picklable dictionary with lower-case names, because Spark ignores their case."""
    return {name.lower(): value for name, value in options.items()}


class AyderDataSource(DataSource):
    """The ``ayder`` format. Register it with ``spark.dataSource.register(AyderDataSource)``."""

    @classmethod
    def name(cls) -> str:
        """Return the name of the format."""
        return "ayder"

    def schema(self) -> str:
        """Return the columns of the rows that are read."""
        return SCHEMA

    def reader(self, schema: StructType) -> DataSourceReader:
        return BatchReader(_lowered(self.options))

    def streamReader(self, schema: StructType) -> DataSourceStreamReader:  # noqa: N802 (Spark's name)
        return StreamReader(_lowered(self.options))

    def writer(self, schema: StructType, overwrite: bool) -> DataSourceWriter:
        """Return a ``BatchWriter``. Raises ``AyderError`` if ``overwrite`` is true."""
        if overwrite:
            raise AyderError("a topic is append-only: use mode('append')")
        return BatchWriter(_lowered(self.options), schema)

    def streamWriter(self, schema: StructType, overwrite: bool) -> DataSourceStreamWriter:  # noqa: N802
        return StreamWriter(_lowered(self.options), schema)


class BatchReader(DataSourceReader):
    """Reads from ``startingOffsets`` (default: earliest) to ``endingOffsets`` (default: latest when the job is planned)."""

    def __init__(self, options: dict[str, str]) -> None:
        self.options = options

    def partitions(self) -> Sequence[InputPartition]:
        """Plan one task for each partition that has records to read."""
        topic = _Topic(self.options)
        start = topic.offsets(self.options.get("startingoffsets", "earliest"))
        start = topic.resume_offsets(start, topic.offsets("latest"))
        return _ranges(start, topic.offsets(self.options.get("endingoffsets", "latest")))

    def read(self, partition: InputPartition) -> Iterator[_SparkRow]:
        """Read the rows of one task. This runs in a Spark worker."""
        assert isinstance(partition, _Range)
        return _read(self.options, partition)


class StreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads micro-batches of at most ``maxOffsetsPerTrigger`` records, and commits them for the consumer group ``group``."""

    def __init__(self, options: dict[str, str]) -> None:
        self.options = options
        self._topic: _Topic | None = None
        self._target: _Offset | None = None

    @property
    def topic(self) -> _Topic:
        """The topic, created on first use because this object is pickled for the workers and a connection cannot be."""
        if self._topic is None:
            self._topic = _Topic(self.options)
        return self._topic

    def initialOffset(self) -> _Offset:  # noqa: N802
        """Return where a query without a checkpoint starts: ``startingOffsets``, which defaults to earliest."""
        return self.topic.offsets(self.options.get("startingoffsets", "earliest"))

    def getDefaultReadLimit(self) -> ReadLimit:  # noqa: N802
        """Return the limit set by ``maxOffsetsPerTrigger``, if any."""
        limit = self.options.get("maxoffsetspertrigger")
        return ReadAllAvailable() if limit is None else ReadMaxRows(int(limit))

    def prepareForTriggerAvailableNow(self) -> None:  # noqa: N802
        """Record the offsets at which an ``availableNow`` trigger stops. Later records are left for the query's next run."""
        self._target = self.topic.offsets("latest")

    def latestOffset(self, start: _Offset, limit: ReadLimit) -> _Offset:  # noqa: N802
        """Return the end of the next micro-batch. The limit is divided among the partitions in proportion to their backlog."""
        end = self._target or self.topic.offsets("latest")
        start = self.topic.resume_offsets(start, end)
        waiting = {number: offset - start.get(number, 0) for number, offset in _partition_offsets(end)}
        total = sum(waiting.values())
        if not isinstance(limit, ReadMaxRows) or total <= limit.max_rows:
            return end
        left = limit.max_rows
        share = {number: count * limit.max_rows // total for number, count in waiting.items()}
        left -= sum(share.values())
        for number, count in waiting.items():  # hand out what rounding down has left over
            extra = min(left, count - share[number])
            share[number] += extra
            left -= extra
        return end | {number: start.get(number, 0) + count for number, count in share.items()}

    def reportLatestOffset(self) -> _Offset:  # noqa: N802
        """Return the current end offsets, for the query's status."""
        return self.topic.offsets("latest")

    def partitions(self, start: _Offset, end: _Offset) -> Sequence[InputPartition]:
        """Plan one task for each partition with new records."""
        return _ranges(self.topic.resume_offsets(start, end), end)

    def read(self, partition: InputPartition) -> Iterator[_SparkRow]:
        """Read the rows of one task. This runs in a Spark worker."""
        assert isinstance(partition, _Range)
        return _read(self.options, partition)

    def commit(self, end: _Offset) -> None:
        """Commit the offsets that Spark has processed for the consumer group, if one is configured."""
        group = self.options.get("group")
        if group:
            self.topic.commit(group, end)

    def __getstate__(self) -> dict[str, Any]:
        return {"options": self.options, "_topic": None, "_target": self._target}


@dataclass
class _Written(WriterCommitMessage):
    """The result of one writing task."""

    records: int
    duplicates: int


def _produce(options: dict[str, str], columns: list[str], rows: Iterator[Row], key: str) -> _Written:
    """Send the rows of a task in one or more requests, whose idempotency keys are ``key`` and a sequence number.

    The rows are sorted first, so that a retried task sends the same requests even if Spark supplies the rows in another order.
    """
    client = _Client(options)
    topic = _quoted(_topic_of(options))
    lines = sorted(_line(columns, row) for row in rows)
    records = duplicates = 0
    for number, part in enumerate(_parts(lines)):
        query = urllib.parse.urlencode({"idempotency_key": f"{key}/{number}"})
        response = client.call("POST", f"/broker/topics/{topic}/produce-ndjson?{query}", b"\n".join(part), _RECORDS_TYPE)
        records += response["count"]
        duplicates += response["count"] if response["duplicate"] else 0
    client.close()
    return _Written(records, duplicates)


def _parts(lines: list[bytes]) -> Iterator[list[bytes]]:
    part: list[bytes] = []
    size = 0
    for line in lines:
        if part and (len(part) >= _PART_RECORDS or size + len(line) > _PART_BYTES):
            yield part
            part = []
            size = 0
        part.append(line)
        size += len(line) + 1
    if part:
        yield part


def _line(columns: list[str], row: Row) -> bytes:
    """Encode a row as one JSON line of a produce request body."""
    record: dict[str, Any] = {}
    for name, cell in zip(columns, row, strict=True):
        if cell is None:
            continue
        if name in ("value", "key"):
            binary = isinstance(cell, bytes | bytearray)
            record[f"{name}_b64" if binary else name] = base64.b64encode(cell).decode() if binary else str(cell)
        elif name == "timestamp":
            # timestamp() * 1000 can fall just below the exact value
            record["timestamp_ms"] = round(cell.timestamp() * 1_000_000) // 1000
        else:
            record[name] = dict(cell) if name == "headers" else cell
    if "value" not in record and "value_b64" not in record:
        record["value"] = ""
    return json.dumps(record, sort_keys=True).encode()


_COLUMNS = ("key", "value", "partition", "headers", "timestamp")


def _columns(schema: StructType) -> list[str]:
    names = list(schema.names)
    unknown = set(names) - set(_COLUMNS)
    if "value" not in names or unknown:
        raise AyderError(
            f"rows need a value column and may only have the columns {', '.join(_COLUMNS)}; found "
            f"{', '.join(sorted(unknown)) or 'no value column'}"
        )
    return names


class BatchWriter(DataSourceWriter):
    """Appends rows to a topic. A task that Spark retries writes its rows only once."""

    def __init__(self, options: dict[str, str], schema: StructType) -> None:
        self.options = options
        self.columns = _columns(schema)
        self.job = uuid.uuid4().hex

    def write(self, iterator: Iterator[Row]) -> WriterCommitMessage:
        """Write the rows of one task. This runs in a Spark worker."""
        task = TaskContext.get()
        assert task is not None
        return _produce(self.options, self.columns, iterator, f"spark/{self.job}/{task.partitionId()}")


class StreamWriter(DataSourceStreamWriter):
    """Appends the rows of each micro-batch to a topic. A micro-batch that Spark replays is written only once."""

    def __init__(self, options: dict[str, str], schema: StructType) -> None:
        self.options = options
        self.columns = _columns(schema)

    def write(self, iterator: Iterator[Row]) -> WriterCommitMessage:
        """Write the rows of one task. This runs in a Spark worker."""
        task = TaskContext.get()
        assert task is not None
        query, batch = (task.getLocalProperty(name) for name in ("sql.streaming.queryId", "streaming.sql.batchId"))
        if query is None or batch is None:
            raise AyderError(
                "Spark did not provide the query and micro-batch IDs, so a replay could not be deduplicated; this task "
                "wrote nothing"
            )
        return _produce(self.options, self.columns, iterator, f"spark/{query}/{batch}/{task.partitionId()}")
