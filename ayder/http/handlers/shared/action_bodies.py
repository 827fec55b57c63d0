"""Decodes the JSON bodies of transactions, commits, queue requests and schemas, which may be megabytes long, in a thread."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Final

import msgspec

from ayder.http.context import Context
from ayder.http.execution.awaiting import response_of
from ayder.http.execution.threads import parse_in_thread
from ayder.http.messages import HandlerResult, Request, Response, Work
from ayder.http.parsing.large_json import decode_in_steps
from ayder.http.parsing.params import decode_json
from ayder.model.work_meter import WorkMeter

MAX_INLINE_BYTES: Final = 256 << 10
"""Maximum size of a JSON body that is decoded on the event loop, which takes at most about 20 ms."""
MAX_INLINE_QUEUE_BYTES: Final = 96 << 10
"""Maximum size of a queue request body that is decoded on the event loop. It fits about 2,800 receipts, which take 8 ms."""

_Decode = Callable[[bytes], Any]
Handler = Callable[[Context, Request, tuple[bytes, ...]], HandlerResult]


async def decode_in_thread(decode: _Decode, request: Request, max_operations: int = 0) -> Any:
    """Decode a large body in a thread. ``max_operations`` limits the number of operations if the body is a transaction.

    Raise the errors of ``decode_json``, and also payload_too_large and overloaded.
    """
    return await parse_in_thread(
        partial(decode_metered, decode, request.body, max_operations=max_operations), request.reservation
    )


def decode_metered(decode: _Decode, body: bytes, meter: WorkMeter, max_operations: int = 0) -> Any:
    """Like ``decode_json``, but in short steps that are reported to ``meter``."""

    def in_steps(text: bytes) -> Any:
        meter.allocate(len(text))  # the decoded values
        return decode_in_steps(decode, text, meter, max_operations)

    return decode_json(decode, body, in_steps)


def with_large_bodies(handler: Handler, decode: _Decode) -> Handler:
    """Wrap a handler that decodes its body with ``decode``, so that a large body cannot block the event loop.

    Such a body is decoded in a thread and encoded again without whitespace. It is then small, because its fields have limits.
    """

    async def compact_and_handle(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Response:
        request.body = msgspec.json.encode(await decode_in_thread(decode, request))
        if request.reservation is not None:
            request.reservation.resize(len(request.body))
        return await response_of(handler(context, request, parameters))

    @wraps(handler)
    def handle(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
        if len(request.body) <= MAX_INLINE_QUEUE_BYTES:
            return handler(context, request, parameters)
        return Work(partial(compact_and_handle, context, request, parameters))

    return handle
