"""JSON errors are reported by line, as editors show them."""

from __future__ import annotations

import msgspec
import pytest

from ayder.formats.lenient_json import describe_json_error, with_line


@pytest.mark.parametrize(
    ("text", "place"),
    [
        (b'{\n  "a": 1,\n}\n', "line 3, byte 1"),
        (b'{\r\n  "a": NaN\r\n}', "line 2, byte 8"),
        (b'{"a": 1,}', "byte 8"),
    ],
)
def test_the_position_of_a_json_error(text: bytes, place: str) -> None:
    with pytest.raises(msgspec.DecodeError) as refused:
        msgspec.json.decode(text)
    assert f"({place})" in with_line(describe_json_error(text, refused.value), text)
