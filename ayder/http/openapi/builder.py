"""Generates the OpenAPI 3.1.0 document from the route table and the classes that decode request bodies.

``operations.py`` supplies the details that routes do not have; a test fails if a route is missing from it. Each operation lists
every status that it can return, including those for authentication, rate limits, size limits, timeouts and shutdown.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from ayder import __version__
from ayder.http.errors import STATUS
from ayder.http.openapi.json_schema import Schema, reference
from ayder.http.openapi.operations import OPERATIONS, OperationSpec
from ayder.http.openapi.response_schemas import RESPONSES
from ayder.http.openapi.schedule_schemas import SCHEDULE_RESPONSES
from ayder.http.openapi.webhook_schemas import WEBHOOK_RESPONSES
from ayder.http.router import Body, Route
from ayder.model.errors import ErrorCode

__all__ = ["OPERATIONS", "document"]

_JSON: Final = "application/json"
_E = ErrorCode
_SERVER_ERRORS: Final = (
    _E.INVALID_REQUEST,
    _E.REQUEST_TIMEOUT,
    _E.URI_TOO_LONG,
    _E.HEADERS_TOO_LARGE,
    _E.OVERLOADED,
    _E.INTERNAL,
)
_BODY_ERRORS: Final = (_E.PAYLOAD_TOO_LARGE,)
_FORMAT_ERRORS: Final = (_E.UNSUPPORTED_MEDIA_TYPE, _E.LENGTH_REQUIRED)
_AUTH_ERRORS: Final = (_E.UNAUTHORIZED, _E.FORBIDDEN, _E.RATE_LIMITED)


def document(routes: Iterable[Route]) -> Schema:
    """Return the OpenAPI 3.1 document for ``routes``. Raises ``KeyError`` if one is missing from ``OPERATIONS``."""
    described = [(route, OPERATIONS[route.method, route.template]) for route in routes]
    bodies = [body for _, entry in described for body in _bodies(entry)]
    schemas, components = msgspec.json.schema_components(bodies, ref_template="#/components/schemas/{name}")
    body_schemas = iter(schemas)
    paths: dict[str, Schema] = {}
    for route, entry in described:
        own = [next(body_schemas) for _ in _bodies(entry)]
        body_schema = {"oneOf": own} if len(own) > 1 else own[0] if own else None
        paths.setdefault(_path(route), {})[route.method.lower()] = _operation(route, entry, body_schema)
    return {
        "openapi": "3.1.0",
        "info": {"title": "ayder", "version": __version__, "description": "An HTTP-native durable event log and message bus."},
        "paths": paths,
        "components": {
            "schemas": {**components, **RESPONSES, **SCHEDULE_RESPONSES, **WEBHOOK_RESPONSES},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _bodies(entry: OperationSpec) -> tuple[Any, ...]:
    return entry.body if isinstance(entry.body, tuple) else (entry.body,) if entry.body is not None else ()


def _path(route: Route) -> str:
    return route.template.replace("*}", "}")


def _operation(route: Route, entry: OperationSpec, body_schema: Schema | None) -> Schema:
    names = re.findall(r"\{([a-z_]+)\*?\}", route.template)
    kinds = {name: "integer" if name == "partition" else "string" for name in names}
    path_parameters = [{"name": name, "in": "path", "required": True, "schema": {"type": kinds[name]}} for name in names]
    operation: Schema = {
        "operationId": route.handler.__name__,
        "summary": route.summary,
        "parameters": [*path_parameters, *entry.parameters],
        "responses": _responses(route, entry),
        "security": [] if route.scope is None else [{"token": []}],
    }
    if route.scope is not None:
        operation["x-ayder-scope"] = route.scope.action
    if body_schema is not None:
        operation["requestBody"] = {"required": entry.body_required, "content": {_JSON: {"schema": body_schema}}}
    elif entry.raw_bodies:
        content: Schema = {kind: {"schema": {"type": "string", "format": "binary"}} for kind in entry.raw_bodies}
        operation["requestBody"] = {"required": entry.body_required, "content": content}
    return operation


def _success(entry: OperationSpec) -> Schema:
    """Describe a 200 response. Alternatives to JSON are only named, or generated clients would not know the response's type."""
    if not entry.reply:
        return {"description": "Success", "content": {kind: {} for kind in entry.other_replies}}
    others = f". With an Accept header, also available as {', '.join(entry.other_replies)}" if entry.other_replies else ""
    return {"description": f"Success{others}", "content": {_JSON: {"schema": reference(entry.reply)}}}


def _responses(route: Route, entry: OperationSpec) -> Schema:
    errors = {*_SERVER_ERRORS, *entry.errors}
    if route.method != "GET" or route.body is Body.PRODUCE:
        errors |= set(_BODY_ERRORS)
    if route.method in ("POST", "PUT"):
        errors |= set(_FORMAT_ERRORS)
    if route.scope is not None:
        errors |= set(_AUTH_ERRORS)
    by_status: dict[int, list[str]] = {}
    for code in ErrorCode:
        if code in errors:
            by_status.setdefault(STATUS[code], []).append(code.wire)
    responses: Schema = {}
    if entry.reply or entry.other_replies:
        responses["200"] = _success(entry)
    if entry.not_modified:
        responses["304"] = {"description": "Not modified"}
    for status, codes in sorted(by_status.items()):
        error = {"schema": reference("Error")}
        if route.template == "/ready" and status == STATUS[_E.OVERLOADED]:
            error = {"schema": {"oneOf": [reference("Readiness"), reference("Error")]}}
        responses[str(status)] = {"description": ", ".join(dict.fromkeys(codes)), "content": {_JSON: error}}
    return responses
