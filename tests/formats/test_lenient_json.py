"""Lenient JSON reading: which defects are repaired, and how the others are described."""

from __future__ import annotations

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.formats.lenient_json import as_utf8, describe_json_error, describe_value_error, readable, replace_lone_surrogates
from tests.support.drawn import drawn


@pytest.mark.sampled
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("text", ['{"a":"ü😀"}', '\r\n [\r\n {"a":1}]', "{}"])
def test_json_in_every_encoding(text: str, encoding: str) -> None:
    assert as_utf8(text.encode(encoding)) == text.encode()


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("text", ['{"a":"ü"}', '\r\n [\r\n {"a":1}]', "{}"])
def test_utf16_without_a_mark_is_named_as_the_cause(text: str, encoding: str) -> None:
    assert "UTF-16 without" in describe_json_error(text.encode(encoding), ValueError())


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b'\xff\xfe{\0"\0a', "byte"),
        (b'\xff\xfe{"a":1}', "--data-binary"),
        (b"\xef\xbb\xbf{}\xff", "0xff"),
    ],
)
def test_text_that_does_not_match_its_encoding_is_rejected(data: bytes, expected: str) -> None:
    with pytest.raises(ValueError, match=expected):
        as_utf8(data)


@pytest.mark.slow
@drawn(200)
@given(st.lists(st.sampled_from(["a", "\\", '"', "\ud83d", "\ude00", "😀", "\n", "ü", "\\ud83d"]), max_size=8).map("".join))
def test_each_lone_surrogate_becomes_one_replacement_character(text: str) -> None:
    """``JSON.stringify`` writes a lone surrogate for a string that was truncated inside an emoji."""
    written = json.dumps([text], ensure_ascii=True).encode()
    units = text.encode("utf-16-le", "surrogatepass")
    assert json.loads(readable(written)) == [
        units.decode("utf-16-le", "replace") if "\ud83d" in text or "\ude00" in text else text
    ]


def test_nan_and_infinity_become_null() -> None:
    value = {"NaN": float("nan"), "a": [float("inf"), -float("inf"), 'NaN" \\', "-Infinity"], "n": 1}
    written = json.dumps(value).encode()
    assert json.loads(readable(written)) == {"NaN": None, "a": [None, None, 'NaN" \\', "-Infinity"], "n": 1}
    assert json.loads(readable(written, quoted=True))["a"][:2] == ["Infinity", "-Infinity"]


def test_valid_json_is_returned_as_the_same_object() -> None:
    for data in (b"", b'{"a":1}', b'"\\ud83d\\ude00 \\\\ud83d"', b"\xff", b"a\0b", b'{"name":"NaN"}'):
        assert readable(data) is data


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b'{"value":"well done \\ud83d"}', r"byte 21: \\ud83d is half of a character"),
        (b'{"a":"\\udc00 \\ud83d"}', r"byte 7: \\udc00"),
        (b'{"a":"M\xfcller"}', r"byte 8 \(0xfc\) is not UTF-8"),
        (b"\xef\xbb\xbf{}", "byte-order mark"),
        (b'{"a":1,}', "trailing comma"),
        (b'{"a":NaN}', "write null"),
        (b'{"a":-Infinity}', "write null"),
        (b"{'a':1}", "double quotes"),
        (b'{"a":True}', "true, false"),
        (b'{"a":"two\nlines"}', "line feed"),
    ],
)
def test_an_error_is_described_with_its_position(data: bytes, expected: str) -> None:
    with pytest.raises((msgspec.MsgspecError, UnicodeError)) as caught:
        msgspec.json.decode(data)
    with pytest.raises(ValueError, match=expected):
        raise ValueError(describe_json_error(data, caught.value))


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b" name,amount", "it is the text 'name,amount'"),
        (b"x" * 50, f"it is the text {'x' * 40!r}…"),
        (b"nullable", "it is the text 'nullable'"),
        (b'{"a"', "wrong"),
        (b"null x", "wrong"),
        (b"", "wrong"),
        (b"M\xfcller", "byte 2 (0xfc) is not UTF-8"),
    ],
)
def test_a_stored_value_may_be_plain_text(value: bytes, expected: str) -> None:
    assert describe_value_error(value, ValueError("wrong")) == expected


def test_the_search_for_defects_is_bounded() -> None:
    """Searching a megabyte of escapes would block the event loop."""
    long = b'"' + b"\\u0041" * 20_000 + b'\\ud83d"'
    assert replace_lone_surrogates(long) is long


def test_an_unterminated_string_is_scanned_once() -> None:
    """Starting again at each escaped quote takes quadratic time, and finds a number inside the string."""
    text = b'"' + rb"\"" * 1000 + b" NaN"
    assert readable(text) is text
