"""Declarations of query parameters and request headers.

A route lists its parameters, and its handler calls their ``read`` methods. Those raise ``AyderError`` (invalid_request) for an
invalid value, and treat an empty value as absent. Nothing is parsed in advance, so a parameter that a request does not use is
never rejected.
"""

from __future__ import annotations

from typing import Final, overload

import attrs

from ayder.http.messages import Request
from ayder.http.parsing.params import Query, parse_query

_INT64_MAX: Final = (1 << 63) - 1


@attrs.frozen
class Parameter:
    """The base class of query parameters and headers."""

    name: str
    description: str = ""
    one_of: tuple[str, ...] = attrs.field(default=(), kw_only=True)
    """If not empty, any other value is rejected. Case does not matter."""
    needs: str = attrs.field(default="", kw_only=True)
    """The flag without which this parameter is rejected."""
    only_for_pages: bool = attrs.field(default=False, kw_only=True)
    """Whether an event stream rejects this parameter."""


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


@attrs.frozen
class Limit(Parameter):
    """The size of a page. A value outside ``1..most`` is clamped, because a page may always be shorter than requested."""

    name: str = attrs.field(default="limit", init=False)
    most: int = attrs.field(kw_only=True)

    def read(self, query: Query, default: int) -> int:
        return query.limit(default, self.most)


@attrs.frozen
class Flag(Parameter):
    """``1`` or ``true``, or else ``0`` or ``false``."""

    as_integer: bool = attrs.field(default=False, kw_only=True)
    """Whether the OpenAPI document calls it an integer. Some flags were released that way, and generated clients depend on it."""

    def read(self, query: Query) -> bool:
        return query.flag(self.name)


@attrs.frozen
class Text(Parameter):
    """UTF-8 text, which must be one of ``choices`` if there are any."""

    choices: tuple[str, ...] = attrs.field(default=(), kw_only=True)

    def read(self, query: Query, default: str = "") -> str:
        return query.text(self.name, default, choices=self.choices)


@attrs.frozen
class Bytes(Parameter):
    """Percent-decoded bytes, such as a key."""

    def read(self, query: Query, *, max_bytes: int) -> bytes:
        return query.raw(self.name, max_bytes=max_bytes)


@attrs.frozen
class Header(Parameter):
    """A request header."""

    stand_in: Text | None = attrs.field(default=None, kw_only=True)
    """A query parameter that is read if the header is absent. The route must list it too."""

    def read(self, request: Request) -> bytes | None:
        value = request.header(self.name.lower().encode())
        if value is None and self.stand_in is not None and (name := self.stand_in.name.encode()) in request.query:
            return parse_query(request.query).get(name)
        return value
