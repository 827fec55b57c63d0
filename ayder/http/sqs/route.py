"""The SQS endpoints: each queue's URL, and ``/``. The API has no path prefix, because Celery drops the path of its broker URL."""

from __future__ import annotations

from functools import partial

from ayder.http.api.errors import WRITE_ERRORS
from ayder.http.context import Context
from ayder.http.messages import HandlerResult, Request, Response
from ayder.http.parsing.parameter_types import Header, Text
from ayder.http.router import SQS_ACCOUNT, Audit, Body, Parsing, Route
from ayder.model.errors import AyderError, ErrorCode

_TIME_LIMIT_MS = 10_000


def sqs(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    import ayder.http.sqs.dispatch as dispatch  # noqa: PLC0415 - a node without SQS clients never loads it

    return dispatch.handle(context, request, parameters[0].decode("latin-1") if parameters else "")


def sqs_at_queue(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``POST`` at a queue's URL. Each route has its own handler, whose name is its OpenAPI operation id."""
    return sqs(context, request, parameters)


def sqs_query(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    return sqs(context, request, parameters)


def _render_error(request: Request, error: AyderError) -> Response | None:
    import ayder.http.sqs.dispatch as dispatch  # noqa: PLC0415

    return dispatch.render_error(request, error)


# The router treats the routes as public. The handler authenticates, because the signature covers the body.
_route = partial(
    Route,
    scope=None,
    body=Body.ACTIONS,
    read_only=False,
    always_forward=True,
    time_limit_ms=_TIME_LIMIT_MS,
    render_error=_render_error,
    audit=Audit.BY_HANDLER,
    parsing=Parsing.METERED,
    errors=(*WRITE_ERRORS, ErrorCode.UNAUTHORIZED, ErrorCode.FORBIDDEN, ErrorCode.RATE_LIMITED, ErrorCode.ROUTE_NOT_FOUND),
)
_post = partial(
    _route,
    "POST",
    parameters=(Header("X-Amz-Target", "`AmazonSQS.OPERATION`. Bodies, errors and signing follow the SQS API"),),
    request_media_types=("application/x-amz-json-1.0", "application/x-www-form-urlencoded"),
    response_media_types=("application/x-amz-json-1.0", "text/xml"),
)
ROUTES = (
    _post("/", sqs, summary="Call an Amazon SQS operation"),
    _post(f"/{SQS_ACCOUNT}/{{queue}}", sqs_at_queue, summary="Call an Amazon SQS operation at a queue's URL"),
    _route(
        "GET",
        f"/{SQS_ACCOUNT}/{{queue}}",
        sqs_query,
        summary="Call an Amazon SQS operation with query parameters",
        parameters=(Text("Action", "The operation. Its parameters, errors and signing follow the SQS Query API"),),
        response_media_types=("text/xml",),
    ),
)
