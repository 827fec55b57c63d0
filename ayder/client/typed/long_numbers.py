"""Keeps the digits of JSON fractions that a ``float`` would round, in the results of queries and in pydantic models."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

_DOUBLE_DIGITS: Final = 15
"""A ``float`` keeps every number with at most this many digits."""
_LONG_FRACTION: Final = rb"(?:^|[:,\[])\s*-?(?=[0-9]+\.)[0-9.]{17}"
_AS_ZEROS: Final = bytes.maketrans(b"123456789.", b"0" * 10)
"""Searching for a run of zeros is ten times as fast as the pattern."""


class LongFloat(float):
    """A JSON number with more digits than a ``float`` has. ``str`` returns them all, so ``Decimal(str(number))`` is exact."""

    text: str

    def __repr__(self) -> str:
        return self.text


def exact_float(text: str) -> float:
    """Parse a JSON fraction. It stays a ``float`` whatever its length, so that arithmetic never fails only for some values."""
    if not _is_rounded(text):  # some serialisers reject a subclass
        return float(text)
    number = LongFloat(text)
    number.text = text
    return number


def may_have_long_fraction(text: bytes) -> bool:
    return b"0" * 17 in text.translate(_AS_ZEROS) and re.search(_LONG_FRACTION, text) is not None


def with_exact_decimals(value: bytes, validate: Callable[[bytes], Any]) -> Any:
    """Validate JSON with its long fractions in quotes, because pydantic reads a number through a ``float``, but text exactly.

    A fraction loses its quotes again if its field would keep it as text, or rejects text.
    """
    fractions = set[str]()
    try:
        json.loads(value, parse_float=fractions.add)
    except ValueError:
        return validate(value)  # reports it
    quoted = set(filter(_is_rounded, fractions))
    while quoted:
        try:
            result = validate(_with_quotes(value, quoted))
        except ValueError as error:
            details: list[dict[str, Any]] = getattr(error, "errors", list)()
            unwanted = quoted.intersection(_strings_in([detail["input"] for detail in details]))
            if not unwanted:
                break
        else:
            unwanted = quoted.intersection(_strings_in(result))
            if not unwanted:
                return result
        quoted -= unwanted
    return validate(value)


def _with_quotes(value: bytes, fractions: set[str]) -> bytes:
    return json.dumps(json.loads(value, parse_float=lambda text: text if text in fractions else float(text))).encode()


def _is_rounded(text: str) -> bool:
    if len(text) <= _DOUBLE_DIGITS:
        return False
    from decimal import Decimal  # noqa: PLC0415 - only long numbers need it, and start-up time matters

    return Decimal(repr(float(text))) != Decimal(text)


def _strings_in(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        yield from _strings_in(list(value.values()))
    elif isinstance(value, list | tuple | set | frozenset):
        for item in value:
            yield from _strings_in(item)
    elif names := getattr(type(value), "__pydantic_fields__", None) or getattr(type(value), "__dataclass_fields__", None):
        yield from _strings_in([getattr(value, name, None) for name in (*names, "__pydantic_extra__")])
