"""Copies a topic, up to its current end, into a temporary Arrow file with one JSON object per record.

A copy gives every scan of a query the same records, and the column types are known before the query starts. Records arrive as
binary pages, which cost the node almost nothing. A page that is not plain JSON is fetched again through the export endpoint,
which decodes it.
"""

from __future__ import annotations

import mmap
import tempfile
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from ayder.client.errors import AyderError, Invalid, NotFound, Refused
from ayder.client.plans import Plan, Reply
from ayder.client.retry_policy import Call, RetryPolicy, json_of
from ayder.client.session import path_segment
from ayder.client.sql.page_columns import PageColumns
from ayder.client.sql.value_types import TypeInference
from ayder.client.sql.worker import Worker

__all__ = ["Progress", "TopicCopy"]

Progress = Callable[[int, int], None]
"""Called with the number of records and bytes in each downloaded page."""

_PAGE: Final = {"limit": 10_000, "max_bytes": 4 << 20}
_BINARY: Final = {"accept": "application/octet-stream"}
_MAX_EXAMPLES: Final = 3
_LOWER_CASE_TIME: Final = r'[0-9]t[0-9]{2}:|[0-9]z"'
"""RFC 3339 and msgspec allow these letters in a timestamp, but DuckDB would read it as NULL."""
_COLUMN_TYPES: Final = {
    "_key": pa.binary(), "_partition": pa.int32(), "_offset": pa.int64(), "_timestamp": pa.int64(), "_value": pa.binary(),
}  # fmt: skip


class _ExportLine(msgspec.Struct, gc=False):
    offset: int
    value: msgspec.Raw = msgspec.Raw()
    error: str = ""


_decode_export = msgspec.json.Decoder(_ExportLine).decode_lines


class TopicCopy:
    """One topic's records. The Arrow table has the column ``json`` and the requested metadata columns.

    Undecodable records are included only if ``_value`` is requested. That column holds their stored values and is otherwise
    null.
    """

    def __init__(self, policy: RetryPolicy, worker: Worker, name: str, metadata: Collection[str]) -> None:
        self.name = name
        self.metadata = [column for column in _COLUMN_TYPES if column in metadata]
        self.inference = TypeInference()
        self.binary_columns: set[str] = set()
        """The metadata columns that hold something other than UTF-8 text."""
        self._policy = policy
        self._worker = worker
        self._path = f"/broker/topics/{path_segment(name)}"
        self._schema = pa.schema([("json", pa.string()), *[(column, _COLUMN_TYPES[column]) for column in self.metadata]])
        self._has_schema = False
        self._undecodable = 0
        self._examples: list[dict[str, Any]] = []

    @property
    def omission(self) -> Invalid | None:
        """The error that describes the undecodable records that were omitted, if there were any."""
        if not self._undecodable:
            return None
        first = self._examples[0]
        return Invalid(
            f"topic {self.name!r} has {self._undecodable:,} undecodable record{'' if self._undecodable == 1 else 's'} "
            f"(first: partition {first['partition']}, offset {first['offset']}: {first['reason']})",
            code="undecodable",
            details={"topic": self.name, "count": self._undecodable, "examples": self._examples},
        )

    def download(self, progress: Progress | None) -> Plan[pa.Table]:
        """Return the records as a table that is mapped from a file without a name. Raises ``AyderError``."""
        info = yield from self._get_json("")
        self._has_schema = "schema" in info
        if self._has_schema:
            self.inference = TypeInference((yield from self._get_json("/value-type"))["type"])
        # Reading the partitions in turn fetches the oldest records first, before retention deletes them.
        unread: deque[tuple[int, int | None, int]] = deque(
            (one["partition"], None, one["high_watermark"]) for one in info["partitions"] if one["high_watermark"]
        )
        with tempfile.TemporaryFile() as file:
            with pa.ipc.new_stream(file, self._schema) as writer:
                while unread:
                    partition, offset, end = unread.popleft()
                    offset = yield from self._copy_page(writer, partition, offset, end, progress)
                    if offset < end:
                        unread.append((partition, offset, end))
            file.flush()
            mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        now = yield from self._get_json("")
        if any(now.get(field) != info.get(field) for field in ("topic_id", "epoch")):
            raise self._recreated()
        return pa.ipc.open_stream(pa.py_buffer(mapped)).read_all()

    def _recreated(self) -> NotFound:
        text = f"topic {self.name!r} was recreated or lost its records while it was being read"
        return NotFound(text, code="topic_made_anew", details={"topic": self.name})

    def _get_json(self, suffix: str) -> Plan[Any]:
        return json_of((yield from self._get(suffix, {})))

    def _get(self, suffix: str, parameters: dict[str, Any], headers: dict[str, str] | None = None) -> Plan[Reply]:
        request = Call("GET", self._path + suffix, lambda reply: reply, parameters, headers=headers or {}, changes=False)
        try:
            return (yield from self._policy.execute(request))
        except AyderError as error:
            if error.code == "offset_out_of_range":
                text = f"records of topic {self.name!r} were deleted while it was being read; run the query again"
            elif error.code == "not_found" and suffix in ("/export", "/value-type"):
                text = f"topic {self.name!r} is not plain JSON, and decoding it needs a node of release 0.3.0 or later"
            else:
                raise
            raise Refused(text, code=error.code, status=error.status, details=error.details) from None

    def _copy_page(self, writer: Any, partition: int, offset: int | None, end: int, progress: Progress | None) -> Plan[int]:
        """Copy the records from ``offset``, or from the log start, and return the offset at which to continue."""
        parameters = {**_PAGE, "offset": offset, "limit": min(_PAGE["limit"], end - (offset or 0))}
        reply = yield from self._get(f"/{partition}/records", parameters, _BINARY)
        if int(reply.headers["ayder-high-watermark"]) < end:
            raise self._recreated()
        next_offset = int(reply.headers["ayder-next-offset"])
        start = next_offset - int(reply.headers["ayder-count"])
        if start >= min(end, next_offset):
            return end
        page, count = PageColumns(reply.body), min(end, next_offset) - start
        batch = None if self._has_schema else (yield from self._worker.run_brief(partial(self._plain, page, partition, count)))
        if batch is None:
            wanted = {"metadata": 1, "partition": partition, "offset": start, "end_offset": start + count}
            lines = (yield from self._get("/export", wanted)).body
            batch = yield from self._worker.run_brief(partial(self._decoded, page, partition, start, lines))
        yield from self._worker.run_brief(partial(writer.write_batch, batch))
        if progress is not None:
            progress(count, len(reply.body))
        return next_offset

    def _plain(self, page: PageColumns, partition: int, count: int) -> pa.RecordBatch | None:
        """Return the first ``count`` records, or ``None`` unless all their values are JSON objects."""
        values, rows = page.values.slice(0, count), None
        if erased := page.erased():
            rows = pa.array([index for index in range(count) if index not in erased], pa.int64())
            values = values.take(rows)
        if not _is_text(values) or self._add_types(values):
            return None
        return self._batch(values.view(pa.string()), page, partition, rows, pa.nulls(len(values), pa.binary()))

    def _decoded(self, page: PageColumns, partition: int, start: int, export: bytes) -> pa.RecordBatch:
        """Return the records of an export, which has a line for each of the page's records that is not erased."""
        lines = _decode_export(export)
        values = [bytes(line.value) for line in lines]
        rejected = set(self._add_types(pa.array(values, pa.binary())))
        kept = list(range(len(lines)))
        if rejected and "_value" not in self.metadata:
            kept = [index for index in kept if index not in rejected]
            self._undecodable += len(rejected)
            for index in sorted(rejected)[: _MAX_EXAMPLES - len(self._examples)]:
                reason = lines[index].error or "the value is not an object"
                self._examples.append({"partition": partition, "offset": lines[index].offset, "reason": reason})
        objects = pa.array([None if index in rejected else values[index] for index in kept], pa.string())
        stored = [(values[at] or page.values[lines[at].offset - start].as_py()) if at in rejected else None for at in kept]
        rows = pa.array([lines[index].offset - start for index in kept], pa.int64())
        return self._batch(objects, page, partition, rows, pa.array(stored, pa.binary()))

    def _add_types(self, values: pa.Array) -> list[int]:
        """Pass the values to type inference, and return the indexes of those that are not JSON objects."""
        listed = values.to_pylist()
        rejected = self.inference.add(listed)
        if self.inference.has_timestamps and pc.match_substring_regex(values, _LOWER_CASE_TIME).true_count:
            self.inference.add(listed, thorough=True)
        return rejected

    def _batch(self, objects: pa.Array, page: PageColumns, partition: int, rows: pa.Array | None, stored: pa.Array) -> Any:
        """Add the metadata of the page's ``rows`` to their JSON objects. ``None`` stands for the leading rows."""
        builders = {"_key": page.keys, "_offset": lambda: page.offsets, "_timestamp": page.timestamps_ms}
        columns = [objects]
        for name in self.metadata:
            if name in builders:
                whole = builders[name]()
                column = whole.slice(0, len(objects)) if rows is None else whole.take(rows)
            else:
                column = stored if name == "_value" else pa.repeat(pa.scalar(partition, pa.int32()), len(objects))
            if column.type == pa.binary() and not _is_text(column):
                self.binary_columns.add(name)
            columns.append(column)
        return pa.RecordBatch.from_arrays(columns, schema=self._schema)


def _is_text(values: pa.Array) -> bool:
    try:
        values.cast(pa.string())
    except pa.ArrowInvalid:
        return False
    return True
