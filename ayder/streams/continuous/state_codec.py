"""Lossless MessagePack encoding of the state that a continuous query stores.

MessagePack has no decimals, no integers beyond 64 bits, and no tuples as distinct from lists. Each of these is encoded as a
two-element list: a type letter, and the value in a form that MessagePack supports. For example, ``(1, Decimal("2.5"))`` becomes
``["t", [1, ["d", "2.5"]]]``. The state itself never contains a list, so this is unambiguous.
"""

from __future__ import annotations

from decimal import Decimal
from typing import Any, Final

import msgspec

_INT64: Final = 1 << 63
_TUPLE: Final = "t"
_DECIMAL: Final = "d"
_LARGE_INTEGER: Final = "i"
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


def pack(value: Any) -> bytes:
    """Encode ``None``, a boolean, a number, a ``Decimal``, a string, bytes, or a tuple of these."""
    return _encode(_to_msgpack(value))


def unpack(data: bytes) -> Any:
    return _from_msgpack(_decode(data))


def _to_msgpack(value: Any) -> Any:
    kind = type(value)
    if kind is tuple:
        return [_TUPLE, [_to_msgpack(each) for each in value]]
    if kind is Decimal:
        return [_DECIMAL, str(value)]
    if kind is int and not -_INT64 <= value < _INT64:
        return [_LARGE_INTEGER, hex(value)]
    return value


def _from_msgpack(value: Any) -> Any:
    if type(value) is not list:
        return value
    letter, inner = value
    if letter == _TUPLE:
        return tuple([_from_msgpack(each) for each in inner])
    if letter == _DECIMAL:
        return Decimal(inner)
    return int(inner, 16)
