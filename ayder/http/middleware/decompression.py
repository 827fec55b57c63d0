"""Decompresses request bodies before the handler runs, and rejects multipart forms.

A compressed request is routed to a wrapper that decompresses the body and then calls the real handler. This covers every
server and endpoint, and costs nothing for requests without ``Content-Encoding``. Small bodies are decompressed inline and
larger ones in a thread (8 MiB takes about 50 ms).

Invariant: the endpoint's size limit and the memory budget (``body_budget.py``) apply to both the compressed and the
decompressed body.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import attrs

from ayder.http.execution.awaiting import response_of
from ayder.http.execution.threads import Threads, parse_in_thread
from ayder.http.messages import HandlerResult, Request, Response, Work
from ayder.http.middleware.unrecognised import require_no_body
from ayder.http.parsing.content_codings import coding_of, decompress, decompress_small
from ayder.http.router import Body, Match, Route
from ayder.model.errors import AyderError, ErrorCode

_CODING: Final = b"content-encoding"
_FORM: Final = b"multipart/form-data"


def needs_inspection(headers: dict[bytes, bytes]) -> bool:
    """Return whether the body may be compressed or a form, so that ``BodyFormats.checked`` has to be called."""
    return _CODING in headers or headers.get(b"content-type", b"-")[:1] in b"mM"  # as in "multipart"


class BodyFormats:
    """Checks the ``Content-Encoding`` and ``Content-Type`` of requests. ``limits`` maps each body kind to its maximum size."""

    def __init__(self, limits: dict[Body, int]) -> None:
        self._limits = limits

    def checked(self, request: Request, match: Match) -> Match:
        """Return the match to use for a request; for a compressed body, one whose handler decompresses it first.

        Raises ``AyderError`` (unsupported_media_type) before the body is read.
        """
        if request.method not in ("POST", "PUT", "PATCH"):
            return match
        headers = request.headers
        route = match.route
        # A form cannot be read without the boundary in its Content-Type, so reject it on routes that store only the body.
        # ``CONTROL`` bodies are not stored, and webhooks (the routes without a scope) store that header too.
        stores_bare_body = route.body is not Body.CONTROL and route.scope is not None
        if stores_bare_body and headers.get(b"content-type", b"")[: len(_FORM)].lower() == _FORM:
            raise AyderError(
                ErrorCode.UNSUPPORTED_MEDIA_TYPE,
                "multipart/form-data is not supported, because the form's framing would be stored with the data; send "
                "the raw bytes, for example with curl --data-binary @FILE instead of -F",
                parameter="Content-Type",
            )
        coding = coding_of(headers[_CODING]) if _CODING in headers else ""
        if not coding:
            return match
        # Even an endpoint that takes no body accepts an empty one, which can only be recognised after decompression.
        wrapper = attrs.evolve(route, handler=partial(self._handle_compressed, route, coding), takes_body=True)
        return Match(wrapper, match.parameters)

    def _handle_compressed(
        self, route: Route, coding: str, context: Any, request: Request, parameters: tuple[bytes, ...]
    ) -> HandlerResult:
        compressed = request.body
        if compressed or route.body is not Body.CONTROL:  # some clients send the header even without a body
            content = decompress_small(coding, compressed)
            if content is None or len(content) > self._limits[route.body]:
                return Work(partial(self._handle_large, route, coding, context, request, parameters))
            _replace_body(request, content, Match(route, parameters))
        return route.handler(context, request, parameters)

    async def _handle_large(
        self, route: Route, coding: str, context: Any, request: Request, parameters: tuple[bytes, ...]
    ) -> Response:
        # Keep no body in a local variable: once the request drops it, it would stay in memory outside the memory budget.
        limit = self._limits[route.body]
        match = Match(route, parameters)
        _replace_body(request, await _decompressed(request, coding, limit), match)
        return await response_of(route.handler(context, request, parameters))


async def _decompressed(request: Request, coding: str, limit: int) -> bytes:
    if request.reservation is not None:
        request.reservation.grow(0)  # raises if the memory budget is used up, instead of queueing for a thread
    return await parse_in_thread(partial(decompress, coding, request.body, limit), request.reservation, Threads.DECOMPRESSION)


def _replace_body(request: Request, content: bytes, match: Match) -> None:
    """Make ``request`` look as if it had arrived uncompressed, with the body ``content`` and the original route ``match``.

    It may still be forwarded to the leader, or handled again after an election, and must not be decompressed a second time.
    """
    request.route = match
    request.body = content
    request.headers = {name: value for name, value in request.headers.items() if name != _CODING}
    if not match.route.takes_body and match.route.scope is not None:
        require_no_body(content)
