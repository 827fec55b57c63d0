"""Lines become records byte for byte, in the cheapest exact encoding. The same input gives the same batches."""

from __future__ import annotations

import json
import os
from base64 import b64decode
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.cli.parsing import json_input, record_input
from ayder.cli.parsing.record_input import Batch, MissingKey, RecordForm, batches, encode, input_batches
from ayder.cli.requests import RECORDS
from ayder.formats.record_files import InvalidFile
from ayder.http.handlers.produce.ndjson import parse_records, split_lines


def lines_of(path: Path, data: bytes, most: int, linger_s: float | None = None) -> list[Batch]:
    path.write_bytes(data)
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return list(batches(descriptor, most, linger_s))
    finally:
        os.close(descriptor)


def test_batches_are_split_by_count(tmp_path: Path) -> None:
    found = lines_of(tmp_path / "in", b"a\nb\r\n\n c \nlast", 2)
    assert found == [Batch([b"a", b"b"], 1), Batch([b" c ", b"last"], 3, is_unterminated=True)]
    assert lines_of(tmp_path / "in", b"\n\n", 2) == []


@pytest.mark.slow
def test_batches_are_split_by_size(tmp_path: Path) -> None:
    line = b"x" * 3_000_000
    assert [len(one.lines) for one in lines_of(tmp_path / "in", (line + b"\n") * 3, 10)] == [1, 1, 1]


def test_a_partial_batch_is_sent_after_the_linger_time() -> None:
    read, write = os.pipe()
    found = batches(read, 1000, 0.0)
    os.write(write, b"one\ntwo\nhal")
    assert next(found) == Batch([b"one", b"two"], 1)
    os.write(write, b"f\n")
    assert next(found) == Batch([b"half"], 3)
    os.close(write)
    assert list(found) == []
    os.close(read)


class Trickle:
    """A pipe on a simulated clock, to which a chunk is written every eighth of a second."""

    def __init__(self, monkeypatch, chunks):
        self.now, self._next_at, self._chunks = 1.0, 1.0, iter(chunks)
        for module in (record_input, json_input):
            monkeypatch.setattr(module, "os", SimpleNamespace(read=self.read))
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now))
            monkeypatch.setattr(module, "has_input", self.has_input)

    def read(self, _descriptor, _size):
        self.now, self._next_at = self._next_at, self._next_at + 0.125
        return next(self._chunks, b"")

    def has_input(self, _descriptor, timeout_s=0.0):
        self.now = min(self._next_at, self.now + max(0.0, timeout_s))
        return self.now == self._next_at


@pytest.mark.parametrize("record", [b"line\n", b'{\n  "a": 1\n}\n'], ids=["lines", "multi-line JSON"])
def test_steady_input_does_not_postpone_a_partial_batch(monkeypatch, record):
    Trickle(monkeypatch, [record] * 100)
    sizes = [len(batch.lines) for batch in input_batches(0, 1000, 0.3)]
    assert sum(sizes) == 100 and 1 < max(sizes) < 15, sizes


def test_a_one_line_array_is_a_file_even_if_its_writer_is_slow_to_exit(monkeypatch):
    def closed_after_a_second(_descriptor, timeout_s=0.0):
        if timeout_s > 1:
            pipe.close()
        return pipe.closed

    read, write = os.pipe()
    monkeypatch.setattr(json_input, "has_input", closed_after_a_second)
    with open(read, "rb"), open(write, "wb", buffering=0) as pipe:
        pipe.write(b'[{"a":1},{"a":2}]\n')
        assert next(input_batches(read, 10, 0.0)).lines == [b'{"a":1}', b'{"a":2}']


INDENTED = json.dumps([{"a": 1, "b": ["x"]}, {"a": 2}], indent=2).encode()


@pytest.mark.parametrize(
    ("data", "records"),
    [
        (INDENTED, [{"a": 1, "b": ["x"]}, {"a": 2}]),
        (b"\xef\xbb\xbf" + INDENTED.replace(b"\n", b"\r\n") + b"\r\n", [{"a": 1, "b": ["x"]}, {"a": 2}]),
        (b'{\n "a": 1\n}\n{\n "a": 2\n}\n', [{"a": 1}, {"a": 2}]),
        (b'[{\n "a": 1\n}, {\n "a": 2\n}]', [{"a": 1}, {"a": 2}]),
    ],
)
def test_multi_line_json_is_split_into_records(tmp_path: Path, data: bytes, records: list[object]) -> None:
    (tmp_path / "in").write_bytes(data)
    with (tmp_path / "in").open("rb") as file:
        found = list(input_batches(file.fileno(), 1, None))
    assert [json.loads(one.lines[0]) for one in found] == records and [one.first for one in found] == [1, 2]


def test_input_that_only_starts_like_json_is_read_as_lines(tmp_path: Path) -> None:
    for data in (b"[\nmenu\n]\nx", b"{\n", b'{"a":1}\n{\n', b"[1]\n[2]"):
        (tmp_path / "in").write_bytes(data)
        with (tmp_path / "in").open("rb") as file:
            assert [one.lines for one in input_batches(file.fileno(), 10, None)] == [data.splitlines()]


def test_slowly_arriving_objects_are_sent_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    """The input may never end, and a pause inside an object must not turn it into lines."""
    monkeypatch.setattr(json_input, "_READ_AHEAD_S", 0.0)
    monkeypatch.setattr(json_input, "has_input", lambda descriptor, timeout_s: False)
    monkeypatch.setattr(json_input, "_READ_BYTES", 3)
    read, write = os.pipe()
    os.write(write, b'{\n"a":1\n}\n')
    found = input_batches(read, 1000, 0.0)
    assert next(found).lines == [b'{\n"a":1\n}']
    os.write(write, b'[{"a":2},\n{"a":3}]\n')
    os.close(write)
    assert list(found) == [Batch([b'{"a":2}', b'{"a":3}'], 2)]
    os.close(read)


OBJECTS = '{"a":1}\n{"a":"ü"}\n'
GEOJSON = '{"type":"FeatureCollection","features":[\n{"id":1},\n{"id":2}]}'


@pytest.mark.sampled
@pytest.mark.parametrize("is_long", [False, True], ids=["short", "beyond the read-ahead"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("text", "count"),
    [
        (OBJECTS, 2),
        ('[{"a":1},\n{"a":2},\n{"a":3}]\n', 3),
        ('[{"a":1},\n{"a":2}]\n[{"a":3}]\n[]\n', 3),
        ('{"a":1,\n "b":2}\n', 1),
        (GEOJSON, 1),
        (INDENTED.decode(), 2),
    ],
    ids=["lines", "sqlite3", "several arrays", "object", "GeoJSON", "indented"],
)
def test_a_file_gives_the_same_records_as_over_http(text, count, end, encoding, is_long, tmp_path, monkeypatch):
    if is_long:
        monkeypatch.setattr(json_input, "_READ_AHEAD_BYTES", 0)
        monkeypatch.setattr(json_input, "_READ_BYTES", 20)
    data = text.replace("\n", end).encode(encoding)
    (tmp_path / "in").write_bytes(data)
    with (tmp_path / "in").open("rb") as file:
        found = [one for batch in input_batches(file.fileno(), 2, None) for _, one in stored(*encode(batch, RecordForm()))]
    assert found == split_lines(data, 100, b"application/json").each() == split_lines(data, 100).each()
    assert len([json.loads(one) for one in found]) == count


@pytest.mark.parametrize("data", [GEOJSON[:-2], INDENTED.decode()[:-9], '[{"a":1},\n{"a":2}', '{\n"a":1\n}\n{\n"a"'])
def test_a_truncated_document_is_rejected(data, tmp_path):
    (tmp_path / "in").write_text(data)
    with (tmp_path / "in").open("rb") as file, pytest.raises(InvalidFile, match="ends in the middle"):
        next(input_batches(file.fileno(), 1, None))


def test_invalid_json_is_rejected_with_its_position(tmp_path: Path) -> None:
    (tmp_path / "in").write_bytes(b'\n[\n  {\n    "a": 1,\n  }\n]')
    with (tmp_path / "in").open("rb") as file, pytest.raises(InvalidFile, match="invalid JSON in line 5"):
        list(input_batches(file.fileno(), 10, None))


def stored(body: bytes, content_type: str) -> list[tuple[bytes, bytes]]:
    """Return the key and value of each record, as a node would parse the body."""
    if content_type == RECORDS:
        found = parse_records(body, max_records=10_000, max_key_bytes=4096, max_headers=64)
        return [(one.record.key, one.record.value) for one in found]
    return [(b"", value) for value in split_lines(body, 10_000, content_type.encode()).each()]


ODD = [
    b'"text"',
    b"[1]",
    b"{",
    b'{"a":1}',
    b'{"a":1}{"b":2}',
    b" x",
    b"\xff\xfe",
    b"\xef\xbb\xbfx",
    b'{"a":"\xff"}',
    b"\t",
    b"plain",
    b"}",
    b'{"a":[',
    b'{"a":1}]}',
    b"]",
    b"\0{\0}",
    b"```",
]


@pytest.mark.slow
@given(st.lists(st.one_of(st.sampled_from(ODD), st.binary(min_size=1, max_size=8)), min_size=1, max_size=6))
def test_a_node_stores_each_line_verbatim(lines: list[bytes]) -> None:
    assert stored(*encode(Batch(lines, 1), RecordForm())) == [(b"", line) for line in lines]


def test_ordinary_lines_are_sent_as_plain_ndjson() -> None:
    for lines in ([b"a", b"b"], [b'{"a":1}', b'{"b":"\xc3\xa9"}']):
        assert encode(Batch(lines, 1), RecordForm()) == (b"\n".join(lines), "application/x-ndjson")


def test_keys_headers_and_binary_values() -> None:
    body, content_type = encode(Batch([b"k:v:w", b"\xff:\xfe"], 1), RecordForm(separator=b":", headers={"h": "1"}))
    assert content_type == RECORDS
    first, second = map(json.loads, body.splitlines())
    assert first == {"value": "v:w", "key": "k", "headers": {"h": "1"}}
    assert (b64decode(second["key_b64"]), b64decode(second["value_b64"])) == (b"\xff", b"\xfe")


def test_a_line_without_a_key_is_reported_by_number() -> None:
    with pytest.raises(MissingKey, match="record 8 has no key"):
        encode(Batch([b"a:b", b"c"], 7), RecordForm(separator=b":"))


def test_typed_lines_are_sent_unchanged() -> None:
    assert encode(Batch([b"{ }"], 1), RecordForm(is_typed=True)) == (b"{ }", RECORDS)
