"""Rejects the parameters, values, bodies and conditions that a route would not act on, before its handler runs.

The node cannot tell a harmless extra from a misspelt condition or filter, so it carries out no request that it understands only
in part (guarantee H-14). What a route understands follows from its declaration, and from ``shared_parameters.EVERYWHERE``.

Routes that need no token are not checked, because SQS clients, webhook senders and probes add parameters of their own.

Each function raises ``AyderError`` (invalid_request).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from ayder.formats.struct_types import field_names
from ayder.http.messages import Request
from ayder.http.parsing.parameter_types import Flag, Header, Parameter
from ayder.http.parsing.params import Query, decode_value, invalid, parse_query
from ayder.http.parsing.shared_parameters import EVERYWHERE, POLYFILL_EVENT_ID, TICKET, TIMING
from ayder.http.parsing.suggestions import nearest_name
from ayder.http.router import Route

_CONDITIONS: Final = {b"if-match": "If-Match", b"if-none-match": "If-None-Match", b"if-unmodified-since": "If-Unmodified-Since"}
CONDITION_HEADERS: Final = frozenset(_CONDITIONS)
"""The preconditions that can forbid a write (RFC 9110 section 13.1)."""
_NO_PARTITION: Final = b"partition=-1"
"""How the C predecessor's clients say that they name no partition. It counts as absent on every route."""
_NO_BODY: Final = re.compile(rb"\s*+(?:\{\s*+\}|null)?\s*+")
_NEEDLESS_ESCAPE: Final = re.compile(rb"%(?:2[DE]|3[0-9]|[46][1-9A-F]|[57][0-9A]|5F)", re.IGNORECASE)
"""Matches an escaped letter, digit, hyphen, dot or underscore."""
_MAX_QUOTED_BYTES: Final = 40
"""Maximum length of a name from the client that an error repeats."""


class KnownParameters:
    """The query parameters of one endpoint: the given ones, and those that every endpoint accepts.

    ``is_stream`` says whether the response is an event stream. ``elsewhere`` maps the names that the endpoint takes outside the
    query string to their place, such as ``the path``.
    """

    def __init__(
        self, parameters: Iterable[Parameter], *, is_stream: bool = False, elsewhere: Mapping[str, str] | None = None
    ) -> None:
        self._own = [parameter for parameter in parameters if not isinstance(parameter, Header)]
        common = (*EVERYWHERE, TICKET) if is_stream else EVERYWHERE
        self._by_name = {parameter.name: parameter for parameter in (*self._own, *common)}
        self._is_stream = is_stream
        self._elsewhere = elsewhere or {}

        self.is_ordinary = _pattern_of(filter(self._stands_alone, self._by_name.values())).fullmatch
        """Given a query string, returns a match if ``prepare``, which is much slower, would neither reject nor change it."""

    @classmethod
    def of(cls, route: Route, is_stream: bool) -> KnownParameters:
        elsewhere = {name: "the JSON body" for kind in route.request_types for name in field_names(kind)}
        elsewhere |= dict.fromkeys(route.path_names, "the path")
        return cls(route.parameters, is_stream=is_stream, elsewhere=elsewhere)

    def prepare(self, request: Request) -> None:
        """Check a request's query string, and rewrite the request so that it says the same in the usual way."""
        self.check(request.query)
        # Some code searches the query string without parsing it, and would miss ``ttl%5Fms`` (RFC 3986 section 6.2.2.2).
        request.query = _NEEDLESS_ESCAPE.sub(lambda escape: bytes.fromhex(escape[0][1:].decode()), request.query)
        event_id = parse_query(request.query).get(POLYFILL_EVENT_ID.name.encode())
        if event_id and not request.header(b"last-event-id"):
            request.headers = {**request.headers, b"last-event-id": event_id}

    def check(self, raw_query: bytes) -> None:
        """Reject a query string unless the endpoint acts on all of it."""
        given = self._parameters_in(raw_query)
        query = Query(raw_query)
        settings = {parameter.name: parameter.setting(query) for parameter in given}
        for parameter in given:
            if settings[parameter.name]:
                self._require_effect(parameter, settings)

    def _parameters_in(self, raw_query: bytes) -> list[Parameter]:
        """Return the parameters of a query string. Reject one that is unknown, lacks its value or has two."""
        values = parse_query(raw_query)
        given = {}
        for pair in filter(None, raw_query.split(b"&")):
            raw_name, has_value, raw_value = pair.partition(b"=")
            name = decode_value(raw_name, raw_name)
            value = decode_value(raw_value, name)
            shown = name[:_MAX_QUOTED_BYTES].decode("utf-8", "replace")
            if value != values[name]:
                raise invalid(shown, "must not be repeated")
            if name + b"=" + value == _NO_PARTITION:
                continue

            parameter = self._by_name.get(shown)
            if parameter is None:
                raise invalid(shown, self._explain_unknown(shown))
            if not value and parameter.if_empty:
                raise invalid(shown, f"must not be empty: {parameter.if_empty}")
            if not has_value and isinstance(parameter, Flag):  # its sender means 1, whereas an empty flag means 0
                raise invalid(shown, f"needs a value, as in {shown}=1")
            given[shown] = parameter
        return list(given.values())

    def _require_effect(self, parameter: Parameter, settings: Mapping[str, str]) -> None:
        if not self._suits_response(parameter):
            problem = "does not apply to an event stream" if self._is_stream else "applies only to an event stream"
            raise invalid(parameter.name, problem)
        if parameter.needs:
            name, _, wanted = parameter.needs.partition("=")
            setting = settings.get(name, "")
            if not setting or wanted not in ("", setting):
                raise invalid(parameter.name, f"needs {parameter.needs}")
        for name in parameter.excludes:
            if settings.get(name):
                raise invalid(name, f"cannot be combined with {parameter.name}")

    def _suits_response(self, parameter: Parameter) -> bool:
        return not (parameter.only_for_pages if self._is_stream else parameter.only_for_streams)

    def _stands_alone(self, parameter: Parameter) -> bool:
        """Return whether a valid value is all that a parameter needs. The application acts on the last two itself."""
        is_unconditional = self._suits_response(parameter) and not (parameter.needs or parameter.excludes)
        return is_unconditional and parameter.name not in (TIMING.name, POLYFILL_EVENT_ID.name)

    def _explain_unknown(self, name: str) -> str:
        own = sorted(parameter.name for parameter in self._own if self._suits_response(parameter))
        meant = nearest_name(name, [*own, *self._elsewhere, *self._by_name])
        if meant in self._by_name:
            return f"there is no such parameter; did you mean {meant}?"
        if meant is not None:
            return f"there is no such parameter; give {meant} in {self._elsewhere[meant]}"
        return f"there is no such parameter; this endpoint takes {', '.join(own) or 'none'}"


def _pattern_of(parameters: Iterable[Parameter]) -> re.Pattern[bytes]:
    """Return a pattern for the query strings that have only these parameters, each at most once and with a valid value."""
    pairs = []
    for parameter in parameters:
        name = re.escape(parameter.name)
        values = parameter.valid_values if parameter.if_empty else f"{parameter.valid_values}|"
        pairs.append(f"{name}=(?:{values})(?![^&])(?!.*&{name}=)")  # the value ends here, and the name does not come again
    pairs.append(f"{_NO_PARTITION.decode()}(?![^&])(?!.*&partition=)")
    # Not a possessive repeat: before Python 3.11.5, that can keep a part of a repetition that failed.
    return re.compile(f"(?:(?:{'|'.join(pairs)})&?)*".encode(), re.DOTALL)


def require_no_body(body: bytes) -> None:
    """Reject the body of a request to an endpoint that takes none. Some clients always send ``{}`` or ``null``."""
    if not _NO_BODY.fullmatch(body):
        raise invalid("body", "this endpoint takes none; conditions and options go in the query string")


def require_known_conditions(route: Route, request: Request) -> None:
    """Reject a write that has a precondition which its route does not check. A cache may add one to any read."""
    if route.scope is None or route.read_only or not request.has_any_header(CONDITION_HEADERS):
        return
    declared = {parameter.name for parameter in route.parameters if isinstance(parameter, Header)}
    for header, name in _CONDITIONS.items():
        if name not in declared and request.header(header) is not None:
            raise invalid(name, "this endpoint cannot check that condition; for conditional writes, see ayder docs transactions")
