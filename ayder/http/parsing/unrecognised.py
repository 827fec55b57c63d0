"""Warns about the query parameters, values and bodies that an endpoint ignores.

For compatibility with existing clients, the following mistakes do not fail a request. Its response gets an ``Ayder-Warning``
header instead:

* A parameter that the endpoint does not know.
* A parameter without its companion. A ``Parameter`` that has an effect only together with another one names that in ``needs``.
* An unknown value of a parameter that lists its valid values in ``warn_unless``. This is also reported in the ``warning`` field
  of a JSON response. (For a parameter without such a list, the handler rejects an invalid value.)
* A repeated parameter that has ``warn_if_repeated``. This is reported in the ``warning`` field too.
* A parameter that has ``only_for_pages``, in the request for an event stream.
* A body, if the endpoint takes none.

For example, the query ``limt=5`` gets the warning ``limt is not a parameter of this endpoint``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from ayder.http.messages import EVENT_STREAM, JSON, WARNING, Response
from ayder.http.parsing.parameter_types import Header, Parameter
from ayder.http.parsing.shared_parameters import EVERYWHERE

_HINTS: Final = {b"expected_offset": b" (only a transaction can check it; see Optimistic append in ayder docs transactions)"}
"""Advice that is appended to the warning about an unknown parameter, by that parameter's name."""
_ANY_VALUE: Final = "[^&]*+"
"""A regular expression for any parameter value. ``*+`` is a possessive ``*``, which never backtracks."""
_MAX_EXAMINED: Final = 32
"""Maximum number of parameters that are checked in one query string. It bounds the work and the size of the header."""
_MAX_QUOTED_BYTES: Final = 40
"""Maximum length of a name or value from the client that a warning repeats."""


class KnownParameters:
    """The query parameters of one endpoint: the given ones, and those that every endpoint accepts."""

    def __init__(self, parameters: Iterable[Parameter]) -> None:
        known = (*parameters, *EVERYWHERE)
        # An endpoint declares its request headers as parameters too, but they do not belong in the query.
        self._by_name = {parameter.name.encode(): parameter for parameter in known if not isinstance(parameter, Header)}

        self.is_ordinary = _ordinary_query_pattern(self._by_name).fullmatch
        """Given a query string, returns a match if its response certainly needs no warning and no ``Server-Timing`` header.

        Most queries match, and the application then skips ``add_warning``, which is much slower.
        """

    def add_warning(self, query: bytes, response: Response) -> None:
        """Report the ignored parts of a query string in its response."""
        has_warning = any(name == WARNING for name, _ in response.headers)
        if has_warning:  # for example, this node forwarded the request, and the leader has already warned
            return

        name_warnings = []  # reported only in the header
        value_warnings = []  # reported in the header and in the body
        seen: list[bytes] = []
        for name, value in _first_pairs(query):
            parameter = self._by_name.get(name)
            if parameter is None:
                hint = _HINTS.get(name, b"")
                name_warnings.append(b"%b is not a parameter of this endpoint%b" % (_quoted(name), hint))
            elif _lacks_needed_parameter(parameter, query):
                name_warnings.append(b"%b was ignored; it needs %b=1" % (name, parameter.needs.encode()))
            elif parameter.only_for_pages and response.content_type == EVENT_STREAM:
                name_warnings.append(b"%b is not a parameter of an event stream" % name)
            elif parameter.warn_if_repeated and seen.count(name) == 1:
                value_warnings.append(b"%b is repeated, and only its first value is used" % name)
            elif _ignores_value(parameter, value):
                choices = " or ".join(parameter.warn_unless).encode()
                value_warnings.append(b"%b=%b was ignored; use %b" % (name, _quoted(value), choices))
            seen.append(name)

        if name_warnings or value_warnings:
            header_value = b"; ".join(value_warnings + name_warnings)
            response.headers += ((WARNING, header_value),)
        if value_warnings:
            _add_warning_field(response, b"; ".join(value_warnings))


def warn_of_ignored_body(body: bytes, response: Response) -> None:
    """Report a body that was sent to an endpoint that takes none. An empty JSON object does not count as a body."""
    warning = (WARNING, b"this endpoint ignores the request body")
    has_succeeded = response.status < 300
    if has_succeeded and body.strip() != b"{}" and warning not in response.headers:
        response.headers += (warning,)


def _ordinary_query_pattern(parameters: dict[bytes, Parameter]) -> re.Pattern[bytes]:
    """Return a pattern for the query strings in which every ``name=value`` pair is known to add no header to the response.

    For a parameter ``a`` with any value and a parameter ``b`` with the values ``x`` and ``y``, it is equivalent to
    ``((a=[^&]*|b=(x|y))(&|$))*``.
    """
    pair_patterns = []
    for name, parameter in parameters.items():
        # ``timing`` asks for a ``Server-Timing`` header. A parameter with ``needs`` gets a warning if its companion is missing.
        may_add_header = name == b"timing" or parameter.needs or parameter.only_for_pages
        if may_add_header:
            continue
        value_pattern = "|".join(parameter.warn_unless or [_ANY_VALUE])
        not_repeated = b"(?!.*&%b=)" % name if parameter.warn_if_repeated else b""
        pair_patterns.append(b"%b=(?:%b)%b" % (name, value_pattern.encode(), not_repeated))

    any_pair = b"|".join(pair_patterns)
    return re.compile(b"(?:(?:%b)(?:&|$))*+" % any_pair)


def _first_pairs(query: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the decoded name and value of each of the first ``_MAX_EXAMINED`` parameters."""
    pairs = filter(None, query.split(b"&"))
    for pair in islice(pairs, _MAX_EXAMINED):
        name, _, value = pair.partition(b"=")
        yield unquote_to_bytes(name), unquote_to_bytes(value)


def _lacks_needed_parameter(parameter: Parameter, query: bytes) -> bool:
    """Return whether ``parameter`` has an effect only with another one, which the query does not have."""
    if not parameter.needs:
        return False
    return parameter.needs.encode() + b"=" not in query


def _ignores_value(parameter: Parameter, value: bytes) -> bool:
    """Return whether ``parameter`` lists its valid values, and this one is neither among them nor empty."""
    if not value or not parameter.warn_unless:
        return False
    return value.lower().decode("latin-1") not in parameter.warn_unless


def _add_warning_field(response: Response, warning: bytes) -> None:
    """Add a ``warning`` field to a 200 response whose body is a JSON object, unless it already has one."""
    body = response.body
    is_json_object = response.content_type == JSON and body.endswith(b"}")
    if response.status == 200 and is_json_object and b'"warning":' not in body:
        response.body = b'%b,"warning":"%b"}' % (body[:-1], warning)


def _quoted(text: bytes) -> bytes:
    """Return client input in a form that is safe in a header and in a JSON string."""
    return quote_from_bytes(text[:_MAX_QUOTED_BYTES]).encode()
