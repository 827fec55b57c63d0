"""Declarations of query parameters and request headers.

A route lists its parameters. ``middleware/unrecognised.py`` checks each request against that list, and the handler then calls
the ``read`` methods. Those treat an empty value as absent, and raise ``AyderError`` (invalid_request) for an invalid one.
"""

from __future__ import annotations

import re
from typing import Final, overload

import attrs

from ayder.http.messages import Request
from ayder.http.parsing.params import Query, invalid

_INT64_MAX: Final = (1 << 63) - 1
_ANY_VALUE: Final = "[^&]++"
"""``++`` is a possessive ``+``, which never backtracks."""


@attrs.frozen
class Parameter:
    """The base class of query parameters and headers. The options say which uses of a query parameter are rejected."""

    name: str
    description: str = ""
    needs: str = attrs.field(default="", kw_only=True)
    """The parameter without which this one has no effect, as ``NAME`` or ``NAME=VALUE``."""
    excludes: tuple[str, ...] = attrs.field(default=(), kw_only=True)
    """The parameters that have no effect if this one is set."""
    only_for_pages: bool = attrs.field(default=False, kw_only=True)
    only_for_streams: bool = attrs.field(default=False, kw_only=True)
    if_empty: str = attrs.field(default="", kw_only=True)
    """The advice with which an empty value is rejected. For a parameter that would do harm if it counted as absent."""

    @property
    def valid_values(self) -> str:
        """A regular expression for the usual values, as they appear in a URL. It matches no invalid or empty one."""
        return _ANY_VALUE

    def setting(self, query: Query) -> str:
        """Validate the parameter, and return its value as text. That is empty if the request is the same without it."""
        return query.raw(self.name, max_bytes=_INT64_MAX).decode("latin-1")


@attrs.frozen
class Integer(Parameter):
    """A decimal integer from ``least`` to ``most`` inclusive."""

    least: int = attrs.field(default=0, kw_only=True)
    most: int | None = attrs.field(default=None, kw_only=True)

    @overload
    def read(self, query: Query) -> int | None: ...
    @overload
    def read(self, query: Query, default: int) -> int: ...
    def read(self, query: Query, default: int | None = None) -> int | None:
        return query.integer(self.name, default, least=self.least, most=_INT64_MAX if self.most is None else self.most)

    @property
    def valid_values(self) -> str:
        """The numbers with fewer digits than ``most``, and no fewer than is certainly enough for ``least``."""
        most_digits = len(str(self.most or _INT64_MAX)) - 1
        least_digits = 1 if self.least <= 1 else len(str(self.least)) + 1
        numbers = ["0"] if self.least <= 0 else []
        if least_digits <= most_digits:
            numbers.append(f"[1-9][0-9]{{{least_digits - 1},{most_digits - 1}}}+")
        return "|".join(numbers) or "(?!)"

    def setting(self, query: Query) -> str:
        value = self.read(query)
        return "" if value is None else str(value)


@attrs.frozen
class Limit(Parameter):
    """The size of a page. A value outside ``1..most`` is clamped, because a page may always be shorter than requested."""

    name: str = attrs.field(default="limit", init=False)
    most: int = attrs.field(kw_only=True)

    def read(self, query: Query, default: int) -> int:
        return query.limit(default, self.most)

    @property
    def valid_values(self) -> str:
        return "[0-9]{1,18}+"

    def setting(self, query: Query) -> str:
        return str(self.read(query, 0) or "")


@attrs.frozen
class Flag(Parameter):
    """``1`` or ``true``, or else ``0`` or ``false``. Case does not matter."""

    as_integer: bool = attrs.field(default=False, kw_only=True)
    """Whether the OpenAPI document calls it an integer. Some flags were released that way, and generated clients depend on it."""

    def read(self, query: Query) -> bool:
        return query.flag(self.name)

    @property
    def valid_values(self) -> str:
        return "1|0|true|false"

    def setting(self, query: Query) -> str:
        return "1" if self.read(query) else ""


@attrs.frozen
class Text(Parameter):
    """UTF-8 text, which must be one of ``choices`` if there are any."""

    choices: tuple[str, ...] = attrs.field(default=(), kw_only=True)
    any_case: bool = attrs.field(default=False, kw_only=True)
    """Whether the choices may be written in any case. An OpenAPI ``enum`` cannot say that, so the description lists them."""

    def read(self, query: Query, default: str = "") -> str:
        value = query.text(self.name)
        if self.any_case:
            value = value.lower()
        if value and self.choices and value not in self.choices:
            raise invalid(self.name, f"must be one of {', '.join(self.choices)}")
        return value or default

    @property
    def valid_values(self) -> str:
        return "|".join(map(re.escape, self.choices)) or _ANY_VALUE

    def setting(self, query: Query) -> str:
        return self.read(query) if self.choices else super().setting(query)


@attrs.frozen
class Bytes(Parameter):
    """Percent-decoded bytes, such as a key."""

    def read(self, query: Query, *, max_bytes: int) -> bytes:
        return query.raw(self.name, max_bytes=max_bytes)


@attrs.frozen
class Header(Parameter):
    """A request header."""

    def read(self, request: Request) -> bytes | None:
        return request.header(self.name.lower().encode())
