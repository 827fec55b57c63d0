"""Generates the OpenAPI 3.1.0 document from the route table and the classes that decode request bodies.

``operations.py`` supplies the details that routes do not have; a test fails if a route is missing from it. Each operation lists
every status that it can return, including those for authentication, rate limits, size limits, timeouts and shutdown.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from ayder import __version__
from ayder.http.errors import STATUS
from ayder.http.openapi.json_schema import Schema, reference
from ayder.http.openapi.operations import OPERATIONS, OperationSpec
from ayder.http.openapi.response_schemas import RESPONSES
from ayder.http.router import Route
from ayder.model.errors import ErrorCode

__all__ = ["OPERATIONS", "document"]

_JSON: Final = "application/json"
_COMMON_ERRORS: Final = (
    ErrorCode.INVALID_REQUEST,
    ErrorCode.REQUEST_TIMEOUT,
    ErrorCode.URI_TOO_LONG,
    ErrorCode.HEADERS_TOO_LARGE,
    ErrorCode.OVERLOADED,
    ErrorCode.INTERNAL,
)


def document(routes: Iterable[Route]) -> Schema:
    """Return the OpenAPI 3.1 document for ``routes``. Raises ``KeyError`` if one is missing from ``OPERATIONS``."""
    described = [(route, OPERATIONS[route.method, route.template]) for route in routes]
    bodies = [body for _, entry in described for body in _bodies(entry)]
    schemas, components = msgspec.json.schema_components(bodies, ref_template="#/components/schemas/{name}")
    for component in components.values():
        if "description" in component:  # a docstring, which keeps its indentation before Python 3.13
            component["description"] = inspect.cleandoc(component["description"])
    body_schemas = iter(schemas)
    paths: dict[str, Schema] = {}
    for route, entry in described:
        alternatives = [next(body_schemas) for _ in _bodies(entry)]
        path = route.template.replace("*}", "}")  # OpenAPI has no syntax for a parameter that may contain slashes
        paths.setdefault(path, {})[route.method.lower()] = _operation(route, entry, alternatives)
    return {
        "openapi": "3.1.0",
        "info": {"title": "ayder", "version": __version__, "description": "An HTTP-native durable event log and message bus."},
        "paths": paths,
        "components": {
            "schemas": {**components, **RESPONSES},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _bodies(entry: OperationSpec) -> tuple[Any, ...]:
    if entry.body is None:
        return ()
    return entry.body if isinstance(entry.body, tuple) else (entry.body,)


def _operation(route: Route, entry: OperationSpec, body_schemas: list[Schema]) -> Schema:
    names = re.findall(r"\{([a-z_]+)\*?\}", route.template)
    kinds = {name: "integer" if name in ("partition", "offset") else "string" for name in names}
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
    if body_schemas:
        body_schema = body_schemas[0] if len(body_schemas) == 1 else {"oneOf": body_schemas}
        operation["requestBody"] = {"required": entry.body_required, "content": {_JSON: {"schema": body_schema}}}
    elif entry.raw_bodies:
        content: Schema = {kind: {"schema": {"type": "string", "format": "binary"}} for kind in entry.raw_bodies}
        operation["requestBody"] = {"required": entry.body_required, "content": content}
    return operation


def _success(entry: OperationSpec) -> Schema:
    """Describe an operation's 200 response.

    If it can be JSON, other media types appear only in the description, so that generated clients get a single response type.
    """
    if not entry.response:
        return {"description": "Success", "content": {kind: {} for kind in entry.other_types}}
    others = f". With an Accept header, also available as {', '.join(entry.other_types)}" if entry.other_types else ""
    return {"description": f"Success{others}", "content": {_JSON: {"schema": reference(entry.response)}}}


def _responses(route: Route, entry: OperationSpec) -> Schema:
    errors = {*_COMMON_ERRORS, *entry.errors}
    if route.method != "GET":
        errors.add(ErrorCode.PAYLOAD_TOO_LARGE)
    if route.method in ("POST", "PUT"):
        errors |= {ErrorCode.UNSUPPORTED_MEDIA_TYPE, ErrorCode.LENGTH_REQUIRED}
    if route.scope is not None:
        errors |= {ErrorCode.UNAUTHORIZED, ErrorCode.FORBIDDEN, ErrorCode.RATE_LIMITED}
    by_status: dict[int, list[str]] = {}
    for code in ErrorCode:
        if code in errors:
            by_status.setdefault(STATUS[code], []).append(code.wire)
    responses: Schema = {}
    if entry.response or entry.other_types:
        responses["200"] = _success(entry)
    if entry.not_modified:
        responses["304"] = {"description": "Not modified"}
    for status, codes in sorted(by_status.items()):
        error = {"schema": reference("Error")}
        if route.template == "/ready" and status == STATUS[ErrorCode.OVERLOADED]:
            error = {"schema": {"oneOf": [reference("Readiness"), reference("Error")]}}
        responses[str(status)] = {"description": ", ".join(dict.fromkeys(codes)), "content": {_JSON: error}}
    return responses
