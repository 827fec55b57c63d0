"""Handlers that serve the JavaScript modules: ``subscribe.js`` for browsers, and the client ``ayder.js`` for Node.js."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from ayder.http.context import Context
from ayder.http.handlers.shared.module_bundle import bundle
from ayder.http.handlers.shared.static_files import ANY_ORIGIN, StaticFile
from ayder.http.messages import HandlerResult, Request
from ayder.http.router import Route

_DIRECTORY: Final = Path(__file__).parents[2] / "javascript"
_SUBSCRIBE: Final = StaticFile.read(_DIRECTORY / "subscribe.js", (ANY_ORIGIN,))
_CLIENT: Final = StaticFile.of(bundle(_DIRECTORY / "ayder.js").encode(), ".js", (ANY_ORIGIN,))


def subscribe_module(_context: Context, request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    return _SUBSCRIBE.response(request)


def client_module(_context: Context, request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    return _CLIENT.response(request)


ROUTES = (
    Route(
        "GET",
        "/subscribe.js",
        subscribe_module,
        None,
        summary="Get the JavaScript module that follows an event stream",
        response_media_types=("text/javascript",),
        not_modified=True,
    ),
    Route(
        "GET",
        "/ayder.js",
        client_module,
        None,
        summary="Get the JavaScript client for Node.js",
        response_media_types=("text/javascript",),
        not_modified=True,
    ),
)
