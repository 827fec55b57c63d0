"""The SQS endpoint, ``POST /``. It must be the root, because Celery keeps only the host and port of its broker URL."""

from __future__ import annotations

from ayder.http.context import Context
from ayder.http.messages import Answer, Request, Response
from ayder.http.router import Audit, Body, Route
from ayder.model.errors import AyderError

__all__ = ["ROUTES"]

_TIME_LIMIT_MS = 10_000


def sqs(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``POST /``."""
    import ayder.http.sqs.dispatch as dispatch  # noqa: PLC0415 - a node without SQS clients never loads it

    return dispatch.handle(context, request)


def _render_error(error: AyderError) -> Response:
    from ayder.http.sqs.errors import render  # noqa: PLC0415

    return render(error)


ROUTES = (
    # The router treats the route as public. The handler authenticates, because the signature covers the body.
    Route(
        "POST",
        "/",
        sqs,
        None,
        Body.ACTIONS,
        summary="Call an Amazon SQS operation",
        always_forward=True,
        time_limit_ms=_TIME_LIMIT_MS,
        render_error=_render_error,
        audit=Audit.BY_HANDLER,
    ),
)
