"""Checks the scope that a route requires, and names the narrowest missing scope in the 403.

A *scope* is an action and, optionally, a resource, as in ``consume:orders``. Most routes name the resource in the path. Others
name it in the query or the body, and their handlers check it. If a token may not perform the action on any resource, the real
handler never runs. A substitute handler then reads the name from the body, so that the 403 can still say ``consume:orders``.

A client that may read a topic may also fetch that topic's schema without ``schemas:read``, so that it can decode the values.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import attrs
import msgspec

from ayder.http.authentication.auth import DESCRIBE, READ_SCHEMAS, Principal
from ayder.http.context import Context
from ayder.http.messages import HandlerResult, Request
from ayder.http.parsing.params import Query
from ayder.http.router import Body, Match
from ayder.model.errors import AyderError
from ayder.schemas.versions.subjects import Registered

_NAMED_IN_BODY: Final = ("consume", "read", "produce", "transact")
"""Actions whose routes name a topic or namespace in the body if they name none in the path."""
_OPERATIONS: Final = {"produce": "produce", "put": "kv", "delete": "kv", "commit": "consume", "ack": "consume", "nack": "consume"}
"""The action that each kind of transaction operation requires."""
_MAX_ID_DIGITS: Final = 18


def required_scope(match: Match) -> tuple[str, str | None]:
    scope = match.route.scope
    assert scope is not None
    resource = None if scope.parameter is None else match.parameters[scope.parameter].decode("utf-8", "replace")
    return scope.action, resource


def require_scope(principal: Principal, match: Match) -> None:
    """Raise ``AyderError`` (forbidden; unauthorized without a token) unless the principal has the route's scope."""
    principal.require(*required_scope(match))


def authorized(request: Request, match: Match, max_body_bytes: int) -> Match:
    """Return ``match`` if the request has the route's scope. Otherwise raise, or return a match whose handler rejects it.

    That handler reads the body in order to name the missing scope. It is used only if the token is valid and the body is at most
    ``max_body_bytes`` long.
    """
    principal = request.principal
    scope = match.route.scope
    assert scope is not None
    if scope.parameter is None and not principal.allows(scope.action) and not principal.is_anonymous:
        if scope.action == DESCRIBE:
            raise principal.refusal(DESCRIBE, Query(request.query).text("topic") or None)
        if any(parameter.name == "topics" for parameter in match.route.parameters):
            first_pattern = Query(request.query).text("topics").partition(",")[0]
            raise principal.refusal(scope.action, first_pattern or None)
        if scope.action in _NAMED_IN_BODY and int(request.headers.get(b"content-length", b"0")) <= max_body_bytes:
            return Match(attrs.evolve(match.route, handler=_reject, body=Body.CONTROL, settles_leases=False), match.parameters)
    require_scope(principal, match)
    return match


def _reject(_context: object, request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    """Raise ``AyderError`` (forbidden), naming the resource from the body if there is one."""
    assert isinstance(request.route, Match) and request.route.route.scope is not None
    try:
        body = msgspec.json.decode(request.body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        body = None
    action = request.route.route.scope.action
    for needed, name in _candidates(action, _first(body)):
        if isinstance(name, str):
            raise request.principal.refusal(needed, name)
    raise request.principal.refusal(action)


def _candidates(action: str, body: Any) -> Iterator[tuple[str, Any]]:
    """Yield each value in a body that may name its first resource, with the action required on that resource."""
    if action == "transact":
        operation = _first(_field(body, "operations"))
        for kind, needed in _OPERATIONS.items():
            yield needed, _field(_field(operation, kind), "namespace" if needed == "kv" else "topic")
    else:
        for part in (body, _field(body, "source"), _field(body, "left")):
            yield action, _field(part, "topic")
        if isinstance(topics := _field(body, "topics"), str):
            yield action, topics.partition(",")[0] or None


def _first(value: Any) -> Any:
    return value[0] if isinstance(value, list) and value else value


def _field(value: Any, name: str) -> Any:
    return value.get(name) if isinstance(value, dict) else None


def reads_topic_schema(context: Context, principal: Principal, match: Match) -> bool:
    """Return whether a request fetches a version of the schema of a topic that the principal may read."""
    route = match.route
    if not (route.method == "GET" and route.template.startswith("/schemas/") and principal.allows("read")):
        return False
    return _is_of_readable_topic(context, principal, _schema_name(context, match))


@attrs.define(eq=False)
class ReadableSchemas:
    """A view of the registry for one request, which has only the schemas that the client may fetch."""

    _context: Context
    _principal: Principal
    _is_readable: dict[str, bool] = attrs.field(factory=dict)

    def find(self, name: str, version: int | None) -> Registered | None:
        return self._visible(self._context.schemas.find(name, version))

    def with_id(self, number: int) -> Registered | None:
        return self._visible(self._context.schemas.with_id(number))

    def _visible(self, registered: Registered | None) -> Registered | None:
        if registered is None or self._principal.allows(READ_SCHEMAS, registered.name):
            return registered
        if registered.name not in self._is_readable:
            self._is_readable[registered.name] = _is_of_readable_topic(self._context, self._principal, registered.name)
        return registered if self._is_readable[registered.name] else None


def _is_of_readable_topic(context: Context, principal: Principal, name: str | None) -> bool:
    return any(
        topic.schema is not None and topic.schema.name == name and principal.allows("read", topic.name)
        for topic in context.broker.state.catalogue.by_id.values()
    )


def _schema_name(context: Context, match: Match) -> str | None:
    parameter = match.parameters[0]
    if not match.route.template.endswith("{id}"):
        return parameter.decode("utf-8", "replace")
    if parameter.isdigit() and len(parameter) <= _MAX_ID_DIGITS:
        with suppress(AyderError):
            if (registered := context.schemas.with_id(int(parameter))) is not None:
                return registered.name
    return None
