"""Makes an administrative request take effect at most once for each ``Idempotency-Key`` (guarantee API-1).

The key is stored like that of a transaction without operations, in the same log entry as the request's first command.
"""

from __future__ import annotations

import hashlib
from typing import Any

import attrs
import trio

from ayder.broker.writing.proposer import MARK, Mark
from ayder.http.api.fields import Repeated
from ayder.http.context import require_ready
from ayder.http.messages import Deferred, HandlerResult, Request, Response, Work, json_response
from ayder.http.router import Route
from ayder.kv.commands import namespace_prefix
from ayder.kv.idempotency import DIGEST_BYTES, Use
from ayder.kv.transactions import encode_transaction, first_outcome
from ayder.model.errors import AyderError, ErrorCode

_PREFIX = namespace_prefix("!once")


def once(route: Route) -> Route:
    """Return the route with a handler that honours ``Idempotency-Key``, if the route is marked ``once``."""
    if not route.once:
        return route
    running = set[bytes]()

    async def run(context: Any, request: Request, parameters: tuple[bytes, ...], identity: bytes) -> Response:
        broker = context.broker
        flushed = trio.Event()
        broker.proposals.call_after_queued(flushed.set)  # an earlier attempt may have timed out, and still be committed
        with trio.move_on_after(broker.proposer.timeout_s):
            await flushed.wait()
        if not flushed.is_set() or identity in running:
            raise AyderError(ErrorCode.COMMIT_TIMEOUT, "an earlier attempt may still be in progress; send the request again")
        require_ready(context)
        digest = hashlib.blake2b(b"%b\n%b" % (request.path, request.body), digest_size=DIGEST_BYTES).digest()
        window = context.kv.idempotency_window(_PREFIX, context.kv.is_new_idempotency_key(identity))
        use = Use(identity, digest, window.maximum_ms, window.entries, window.minimum_s)
        if known := first_outcome(broker.state.kv, use, broker.proposer.now_ms()):
            if known[0].digest != digest:
                raise AyderError(ErrorCode.IDEMPOTENCY_KEY_REUSED, "this idempotency key was used with a different request")
            return json_response(Repeated(ok=True, duplicate=True, batch_id=known[0].log_index))

        running.add(identity)
        mark = Mark(encode_transaction(use, b"", ()), broker.driver.consensus.current_term)
        token = MARK.set(mark)
        try:
            response = await _response_of(route.handler(context, request, parameters))
            if response.status == 200:
                await broker.proposer.finish(mark)
            return response
        finally:
            MARK.reset(token)
            running.discard(identity)

    def handler(context: Any, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
        key = request.headers.get(b"idempotency-key")
        if not key:
            return route.handler(context, request, parameters)
        require_ready(context)
        identity = _PREFIX + hashlib.blake2b(key, digest_size=DIGEST_BYTES).digest()
        return Work(lambda: run(context, request, parameters, identity))

    return attrs.evolve(route, handler=handler)


async def _response_of(result: HandlerResult) -> Response:
    if isinstance(result, Deferred):
        resolved = trio.Event()
        result.when_resolved = resolved.set
        if result.response is None:
            await resolved.wait()
        assert result.response is not None
        result = result.response
    return await result.run() if isinstance(result, Work) else result
