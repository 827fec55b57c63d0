"""Handlers for the web console: the static files of a page that uses the public API.

All files are read once, at import, so a request path never reaches the file system. The files need no authentication; the
page asks for a token and sends it with its own requests. The content security policy allows only same-origin scripts, styles
and requests, and forbids converting text to markup (Trusted Types), so the content of a record is never executed.

Reference: Content Security Policy Level 3.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from ayder.http.context import Context
from ayder.http.handlers.shared.static_files import CONTENT_TYPES, StaticFile
from ayder.http.messages import HandlerResult, Request, Response
from ayder.http.router import Route
from ayder.model.errors import AyderError, ErrorCode

_DIRECTORY: Final = Path(__file__).parents[3] / "console"
_POLICY: Final = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    b"form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_PAGE: Final = "index.html"
_HEADERS: Final = ((b"content-security-policy", _POLICY), (b"referrer-policy", b"no-referrer"))
FILES: Final = {
    path.relative_to(_DIRECTORY).as_posix(): StaticFile.read(path, _HEADERS)
    for path in sorted(_DIRECTORY.rglob("*"))
    if path.suffix in CONTENT_TYPES
}


def console_page(_context: Context, request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``GET /console/``. Redirect a path without the trailing slash, which would break the page's relative links."""
    if not request.path.endswith(b"/"):
        return Response(308, headers=((b"location", b"console/"),), content_type=b"")
    return FILES[_PAGE].response(request)


def console_file(_context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    file = FILES.get(parameters[0].decode("latin-1"))
    if file is None:
        raise AyderError(ErrorCode.ROUTE_NOT_FOUND, "the console has no such file")
    return file.response(request)


def browser_redirect(request: Request) -> Response | None:
    """Return a redirect to the console if a browser requests ``/``, or ``None`` for any other request."""
    if request.path != b"/" or request.method not in ("GET", "HEAD") or b"text/html" not in request.headers.get(b"accept", b""):
        return None
    return Response(302, headers=((b"location", b"console/"), (b"vary", b"accept")), content_type=b"")


ROUTES = (
    Route(
        "GET",
        "/console",
        console_page,
        None,
        summary="Open the web console",
        response_media_types=("text/html",),
        not_modified=True,
    ),
    Route(
        "GET",
        "/console/{file*}",
        console_file,
        None,
        summary="Get a static file of the web console",
        response_media_types=("text/javascript", "text/css", "text/html", "image/svg+xml"),
        not_modified=True,
        errors=(ErrorCode.ROUTE_NOT_FOUND,),
    ),
)
