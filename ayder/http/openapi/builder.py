"""Generates the OpenAPI 3.1.0 document from the routes and their types.

Each operation lists every status that it can return, including those for authentication, rate limits, size limits, timeouts and
shutdown.

An operation's id, tag and description come from its handler's name, package and docstring. Generated clients name their
functions and modules after the first two, so those must not change.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from ayder import __version__
from ayder.http.api.errors import Error
from ayder.http.authentication.auth import MANAGE
from ayder.http.errors import STATUS
from ayder.http.openapi.json_schema import Schema, flag, header, integer, query, reference, text
from ayder.http.openapi.response_types import ResponseSchemas
from ayder.http.parsing.parameter_types import Flag, Header, Integer, Limit, Parameter, Text
from ayder.http.parsing.shared_parameters import EVERYWHERE, FORWARD
from ayder.http.router import Route
from ayder.model.errors import ErrorCode

_JSON: Final = "application/json"
_BYTES: Final = "application/octet-stream"
_BINARY: Final = {"type": "string", "format": "binary"}
_BINARY_BODY: Final = {**_BINARY, "anyOf": [_BINARY, {}]}
"""Equivalent to ``_BINARY``, for which openapi-typescript would accept only strings, and no ``Uint8Array`` or ``Blob``."""
_MERGED_TAGS: Final = {
    "tickets": "consume",
    "javascript": "consume",
    "schema_values": "schemas",
    "erase": "topics",
    "routes": "admin",
    "__main__": "admin",
}
"""The tags of handler modules that have none of their own. ``routes.py`` is ``__main__`` when it writes the document."""
_INTRODUCTION: Final = (
    "An HTTP-native durable event log and message bus. An operation that needs a token rejects any query parameter, body or "
    f"field that it does not list, except for the parameters {', '.join(f'`{parameter.name}`' for parameter in EVERYWHERE)}."
)
_REDIRECT: Final = {
    "description": "redirect_to_leader: repeat the request, with its token, at `leader_url`",
    "headers": {"Location": {"schema": text()}},
    "content": {_JSON: {"schema": reference("Error")}},
}
_COMMON_ERRORS: Final = (
    ErrorCode.INVALID_REQUEST,
    ErrorCode.REQUEST_TIMEOUT,
    ErrorCode.URI_TOO_LONG,
    ErrorCode.HEADERS_TOO_LARGE,
    ErrorCode.OVERLOADED,
    ErrorCode.INTERNAL,
)


def document(routes: Iterable[Route]) -> Schema:
    """Return the OpenAPI 3.1 document for ``routes``."""
    routes = tuple(routes)
    request_schemas, request_components = _request_schemas([kind for route in routes for kind in route.request_types])
    responses = ResponseSchemas()
    responses.of_response(Error)
    paths: dict[str, Schema] = {}
    for route in routes:
        alternatives = [request_schemas[kind] for kind in route.request_types]
        path = route.template.replace("*}", "}")  # OpenAPI has no syntax for a parameter that may contain slashes
        paths.setdefault(path, {})[route.method.lower()] = _operation(route, alternatives, responses)
    if shared_names := request_components.keys() & responses.components.keys():
        raise TypeError(f"a request type and a response type have the same name: {shared_names}")
    return {
        "openapi": "3.1.0",
        "info": {"title": "ayder", "version": __version__, "description": _INTRODUCTION},
        "tags": [{"name": tag} for tag in dict.fromkeys(_tag(route) for route in routes)],
        "paths": paths,
        "components": {
            "schemas": {**request_components, **dict(sorted(responses.components.items()))},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _request_schemas(kinds: list[Any]) -> tuple[dict[Any, Schema], dict[str, Schema]]:
    """Return the schema of each request type, and the components to which those refer."""
    schemas, components = msgspec.json.schema_components(kinds, ref_template="#/components/schemas/{name}")
    for component in components.values():
        if "description" in component:  # a docstring, which keeps its indentation before Python 3.13
            component["description"] = inspect.cleandoc(component["description"])
        for field in component.get("properties", {}).values():
            # openapi-typescript would make a field with a default required.
            if (default := field.pop("default", None)) is not None and "$ref" not in field:
                field["description"] = f"{field.get('description', '')} Default: `{json.dumps(default)}`".lstrip()
            if "prefixItems" in field.get("items", {}):  # a list of tuples; openapi-python-client rejects their `items: false`
                del field["items"]["items"]
    return dict(zip(kinds, schemas, strict=True)), components


def _parameter(parameter: Parameter) -> Schema:
    name = parameter.name
    description = _parameter_description(parameter)
    match parameter:
        case Header():
            return header(name, text(description))
        case Flag(as_integer=True):
            return query(name, integer(description))
        case Flag():
            return flag(name, description)
        case Integer():
            return query(name, integer(description, minimum=parameter.least, maximum=parameter.most))
        case Limit():
            return query(name, integer(description, minimum=1, maximum=parameter.most))
        case Text(any_case=False):
            return query(name, text(description, choices=parameter.choices))
        case _:
            return query(name, text(description))


def _parameter_description(parameter: Parameter) -> str:
    """Return a parameter's description, followed by the rules that its schema cannot express."""
    sentences = [parameter.description]
    if isinstance(parameter, Text) and parameter.any_case:
        sentences.append(f"One of {', '.join(parameter.choices)}")
    if parameter.needs:
        sentences.append(f"Needs `{parameter.needs}`")
    if parameter.excludes:
        sentences.append(f"Not with `{'`, `'.join(parameter.excludes)}`")
    if parameter.only_for_pages:
        sentences.append("Not for event streams")
    if parameter.only_for_streams:
        sentences.append("Event streams only")
    if parameter.if_empty:
        sentences.append("Must not be empty")
    return ". ".join(filter(None, sentences))


def _tag(route: Route) -> str:
    package = route.handler.__module__.removeprefix("ayder.http.").removeprefix("handlers.").partition(".")[0]
    return _MERGED_TAGS.get(package, package)


def _description(route: Route) -> str:
    """Return what the handler's docstring says after "Handle ``METHOD /path``", and the scope that the route requires."""
    paragraph = (route.handler.__doc__ or "").partition("\n\n")[0]
    description = f"{route.summary}."
    if found := re.fullmatch(r"Handle ``[^`]+``([.:]) (.+)", paragraph):
        details = found[2].replace("``", "`")
        description = f"{description} {details}" if found[1] == "." else details[0].upper() + details[1:]
    if _has_optional_token(route):
        return f"{description} Whether a token is required depends on the node's settings."
    if route.scope is None:
        return f"{description} No token is required."
    if route.scope.action in ("describe", "transact", "subscribe"):  # several scopes grant these actions
        return f"{description} Requires a scope for each topic or namespace involved."
    if route.scope.action == MANAGE:
        return f"{description} Requires the scope `admin`, or `admin:PATTERN` for the topics involved."
    return f"{description} Requires the scope `{route.scope.action}`."


def _has_optional_token(route: Route) -> bool:
    """Return whether the route's handler checks the token itself."""
    return route.template == "/metrics"


def _security(route: Route) -> list[Schema]:
    if _has_optional_token(route):
        return [{"token": []}, {}]
    return [] if route.scope is None else [{"token": []}]


def _operation(route: Route, body_schemas: list[Schema], schemas: ResponseSchemas) -> Schema:
    names = route.path_names
    kinds = {name: "integer" if name in ("partition", "offset") else "string" for name in names}
    path_parameters = [{"name": name, "in": "path", "required": True, "schema": {"type": kinds[name]}} for name in names]
    operation: Schema = {
        "operationId": route.handler.__name__,
        "tags": [_tag(route)],
        "summary": route.summary,
        "description": _description(route),
        "parameters": [*path_parameters, *map(_parameter, route.parameters)],
        "responses": _responses(route, schemas),
        "security": _security(route),
    }
    if route.scope is not None:
        operation["x-ayder-scope"] = "admin" if route.scope.action == MANAGE else route.scope.action.partition(":")[0]
    if route.needs_leader and not route.always_forward:
        operation["parameters"].append(_parameter(FORWARD))
    if body_schemas:
        body_schema = body_schemas[0] if len(body_schemas) == 1 else {"oneOf": body_schemas}
        operation["requestBody"] = {"required": not route.optional_body, "content": {_JSON: {"schema": body_schema}}}
    elif route.request_media_types:
        # Generators send bytes unchanged only as application/octet-stream, so the other types are only mentioned.
        is_json = route.request_media_types == (_JSON,)
        operation["requestBody"] = {
            "description": f"Raw bytes: {' or '.join(route.request_media_types)}",
            "required": not route.optional_body,
            "content": {_JSON: {"schema": {}}} if is_json else {_BYTES: {"schema": _BINARY_BODY}},
        }
    return operation


def _success(route: Route, schemas: ResponseSchemas) -> Schema:
    """Describe an operation's 200 response.

    If it can be JSON, other media types appear only in the description, so that generated clients get a single response type.
    """
    if route.response is None:
        content = {kind: {"schema": {} if kind == _JSON else text()} for kind in route.response_media_types}
        if not any(kind.startswith(("text/", _JSON)) for kind in content):  # openapi-python-client would discard the response
            content = {kind: {"schema": _BINARY} for kind in (*content, _BYTES)}
        return {"description": "Success", "content": content}
    description = "Success"
    if route.response_media_types:
        description += f". With an Accept header, also available as {', '.join(route.response_media_types)}"
    return {"description": description, "content": {_JSON: {"schema": schemas.of_response(route.response)}}}


def _responses(route: Route, schemas: ResponseSchemas) -> Schema:
    errors = {*_COMMON_ERRORS, *route.errors}
    if route.request is not None:
        errors |= {ErrorCode.INVALID_JSON, ErrorCode.MISSING_FIELDS}
    if route.method != "GET":
        errors.add(ErrorCode.PAYLOAD_TOO_LARGE)
    if route.method in ("POST", "PUT"):
        errors |= {ErrorCode.UNSUPPORTED_MEDIA_TYPE, ErrorCode.LENGTH_REQUIRED}
    if route.scope is not None:
        errors |= {ErrorCode.UNAUTHORIZED, ErrorCode.FORBIDDEN, ErrorCode.RATE_LIMITED}
    if route.needs_leader:
        errors |= {ErrorCode.NOT_LEADER, ErrorCode.REMOVED}
    by_status: dict[int, list[str]] = {}
    for code in ErrorCode:
        if code in errors:
            by_status.setdefault(STATUS[code], []).append(code.wire)
    responses: Schema = {"200": _success(route, schemas)}
    if route.not_modified:
        responses["304"] = {"description": "Not modified"}
    if route.needs_leader:
        responses["307"] = responses["308"] = _REDIRECT  # ``cluster.redirect_status`` selects one
    elif route.template == "/console":
        responses["308"] = {"description": "Redirect to `/console/`"}
    for status, codes in sorted(by_status.items()):
        error = {"schema": reference("Error")}
        if route.template == "/ready" and status == STATUS[ErrorCode.OVERLOADED]:
            error = {"schema": {"oneOf": [reference("Readiness"), reference("Error")]}}
        responses[str(status)] = {"description": ", ".join(dict.fromkeys(codes)), "content": {_JSON: error}}
    return responses
