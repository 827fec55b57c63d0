"""The JSON nesting limit: how depth is counted, and that every parser in use accepts JSON within the limit."""

from __future__ import annotations

import json

import msgspec
import pytest

from ayder.formats import json_depth
from ayder.formats.json_depth import MAX_JSON_DEPTH, nests_too_deeply


def nested(levels: int, opening: bytes = b"[", closing: bytes = b"]") -> bytes:
    return opening * levels + b"1" + closing * levels


@pytest.mark.parametrize("pair", [(b"[", b"]"), (b'{"a":', b"}"), (b'[{"a[":', b"}]")])
def test_parsers_accept_the_maximum_depth(pair: tuple[bytes, bytes]) -> None:
    per_pair = pair[0].translate(None, b'"a:').count(b"{") + pair[0].startswith(b"[")
    text = nested(MAX_JSON_DEPTH // per_pair, *pair)
    assert not nests_too_deeply(text)
    assert nests_too_deeply(b"[" + text + b"]")
    assert msgspec.json.encode(msgspec.json.decode(text)) == text
    assert json.loads(text) == msgspec.json.decode(text)


@pytest.mark.parametrize(
    ("text", "too_deep"),
    [
        (b'"' + b"[" * 5_000 + b'"', False),
        (b"[" + b"[]," * 5_000 + b"[]]", False),
        (b'["\\\\",' + b"[" * 5_000, True),
        (b'["\\"' + b"[" * 5_000 + b'"]', False),
        (b"[" * 5_000, True),
        (b'["' + b"[" * 5_000, False),
        (b"]" * 5_000 + b"[" * 10, False),
        (b"", False),
    ],
    ids=["text", "siblings", "escaped-backslash", "escaped-quote", "unfinished", "unfinished-text", "closing", "empty"],
)
def test_only_nesting_counts_towards_the_limit(text: bytes, too_deep: bool) -> None:
    assert nests_too_deeply(text) is too_deep


@pytest.mark.parametrize("slice_bytes", [1, 2, 3, 7])
def test_slices_may_end_inside_strings_and_escapes(slice_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_depth, "_SLICE_BYTES", slice_bytes)
    strings = rb'"[\"[[\\","\\\"]]]","",'
    text = b"[" + strings + b"[" * (MAX_JSON_DEPTH - 1) + strings + b"1" + b"]" * MAX_JSON_DEPTH
    assert not nests_too_deeply(text)
    assert nests_too_deeply(text.replace(b"1", b"[]"))
