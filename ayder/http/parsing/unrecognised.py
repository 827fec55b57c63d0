"""Rejects the query parameters, values and bodies that an endpoint would not act on.

The node cannot tell a harmless extra from a misspelt condition or filter, so it carries out no request that it understands only
in part. The parameters that the C predecessor's clients send are declared in ``shared_parameters.EVERYWHERE``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from ayder.http.parsing.parameter_types import Header, Parameter
from ayder.http.parsing.params import decode_value, invalid
from ayder.http.parsing.shared_parameters import EVERYWHERE
from ayder.http.parsing.suggestions import is_delay_name, suggest_parameters

CONDITION_HEADERS: Final = frozenset({b"if-match", b"if-none-match"})
_NO_PARTITION: Final = (b"partition", b"-1")
_APPEND_ADVICE: Final = "only a transaction can check it; see Optimistic append in ayder docs transactions"
_ANY_VALUE: Final = "[^&]*+"
"""A regular expression for any parameter value. ``*+`` is a possessive ``*``, which never backtracks."""
_MAX_QUOTED_BYTES: Final = 40
"""Maximum length of a name from the client that an error repeats."""


class KnownParameters:
    """The query parameters of one endpoint: the given ones, and those that every endpoint accepts."""

    def __init__(self, parameters: Iterable[Parameter]) -> None:
        # An endpoint declares its request headers as parameters too, but they do not belong in the query.
        own = [parameter for parameter in parameters if not isinstance(parameter, Header)]
        self._listed = ", ".join(sorted(parameter.name for parameter in own)) or "none"
        self._by_name = {parameter.name.encode(): parameter for parameter in (*own, *EVERYWHERE)}

        self.is_ordinary = _ordinary_query_pattern(self._by_name).fullmatch
        """Given a query string, returns a match if it certainly passes ``check``, which is much slower, and has no ``timing``."""

    def check(self, query: bytes, *, is_stream: bool) -> None:
        """Raise ``AyderError`` (invalid_request) if the endpoint would ignore a part of this query string."""
        values: dict[bytes, bytes] = {}
        for pair in filter(None, query.split(b"&")):
            raw_name, _, raw_value = pair.partition(b"=")
            name = decode_value(raw_name, raw_name)
            value = decode_value(raw_value, name)
            if name not in self._by_name and (name, value) != _NO_PARTITION:
                shown = name[:_MAX_QUOTED_BYTES].decode("utf-8", "replace")
                raise invalid(shown, f"there is no such parameter; {self._advice(name)}")
            if values.setdefault(name, value) != value:
                raise invalid(name.decode(), "must not be repeated")

        for name, parameter in self._by_name.items():
            if not (value := values.get(name, b"")):
                continue
            if parameter.needs and values.get(parameter.needs.encode()) not in (b"1", b"true"):
                raise invalid(parameter.name, f"needs {parameter.needs}=1")
            if parameter.only_for_pages and is_stream:
                raise invalid(parameter.name, "is not a parameter of an event stream")
            if parameter.one_of and value.lower().decode("latin-1") not in parameter.one_of:
                raise invalid(parameter.name, f"must be one of {', '.join(parameter.one_of)}")

    def _advice(self, name: bytes) -> str:
        if name == b"expected_offset":
            return _APPEND_ADVICE
        if is_delay_name(name) and b"deliver_after_ms" in self._by_name:
            return "did you mean deliver_after_ms (milliseconds) or deliver_at?"
        for meant in suggest_parameters(name):
            if meant in self._by_name:
                return f"did you mean {meant.decode()}?"
        return f"this endpoint takes {self._listed}"


def require_no_body(body: bytes) -> None:
    """Raise ``AyderError`` (invalid_request) for a body that was sent to an endpoint that takes none. ``{}`` counts as none."""
    if body.strip() not in (b"", b"{}", b"null"):
        raise invalid("body", "this endpoint takes none; conditions and options go in the query string")


def _ordinary_query_pattern(parameters: dict[bytes, Parameter]) -> re.Pattern[bytes]:
    """Return a pattern for the query strings whose ``name=value`` pairs are all valid on their own, and are not repeated.

    For a parameter ``a`` with any value and a parameter ``b`` with the values ``x`` and ``y``, it accepts a subset of
    ``((a=[^&]*|b=(x|y))(&|$))*``.
    """
    pair_patterns = []
    for name, parameter in parameters.items():
        if name == b"timing" or parameter.needs or parameter.only_for_pages:
            continue
        value_pattern = "|".join(parameter.one_of or [_ANY_VALUE])
        pair_patterns.append(b"%b=(?:%b)(?!.*&%b=)" % (name, value_pattern.encode(), name))

    any_pair = b"|".join(pair_patterns)
    return re.compile(b"(?:(?:%b)(?:&|$))*+" % any_pair)
