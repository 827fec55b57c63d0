"""Handler of key watches: every change of a namespace, a prefix or one key, in order, as server-sent events or by long-poll.

Owns: the revision that a watcher begins at, the page of a poll. Must not know: how a change is encoded, when watchers are woken
(``http/fan_out/keys.py``), the loop that sends a stream (``http/fan_out/feeds.py``), where changes are stored.

Any node serves a watch from its applied state, and all nodes give a change the same revision. So a client can resume on any node
after the last revision it saw; a node that is behind waits until it has that revision. A stream survives a change of leader. The
leader answers 400 to a revision above the newest: it is of another store.

Invariants: revisions in one stream only grow; no change of the prefix is left out between the first and the last; a watcher holds
one piece at a time. Source: docs/http/keys.md; HTML Living Standard 9.2 (server-sent events).
"""

from __future__ import annotations

import re
from typing import Final

import attrs
import trio

from ayder.http.context import Context
from ayder.http.fan_out.feeds import Feed, Portion, event_stream
from ayder.http.fan_out.keys import Hub, change_json
from ayder.http.messages import Request, Response, Work
from ayder.http.params import Query, invalid, wants_stream
from ayder.kv.api import KvChanges

__all__ = ["watch"]

DEFAULT_LIMIT: Final = 100
MAX_LIMIT: Final = 1000
MAX_POLL_BYTES: Final = 1 << 20
KEY_WAIT_MS: Final = 30_000
"""How long the watch of one key waits if it does not say: clients that loop over it would flood the node otherwise."""
_EVENT_ID: Final = re.compile(rb"[0-9]{1,18}")


@attrs.frozen(slots=True)
class _Watch:
    """The changes that one watcher asks for."""

    namespace: str
    prefix: bytes
    since: int
    one_key: bool
    """Whether ``prefix`` is a whole key, and only its changes count."""


def watch(context: Context, request: Request, query: Query, namespace: str, prefix: bytes, *, one_key: bool = False) -> Work:
    """``GET /kv/{ns}?watch=1``, and with ``one_key`` ``GET /kv/{ns}/{key}?watch=1``.

    Raises ``AyderError`` (invalid_request, overloaded).
    """
    resumed = request.headers.get(b"last-event-id", b"")
    if resumed and not _EVENT_ID.fullmatch(resumed):
        raise invalid("Last-Event-ID", "must be the id of an event, a revision")
    since = int(resumed) if resumed else query.integer("since")
    asked = _Watch(namespace, prefix, context.kv.store.revision if since is None else since, one_key)
    if wants_stream(request.headers.get(b"accept", b"")):
        return Work(lambda: _stream(context, asked))
    limit = query.limit(DEFAULT_LIMIT, MAX_LIMIT)
    wait_ms = min(query.integer("wait_ms", KEY_WAIT_MS if one_key else 0) or 0, context.config.http.max_long_poll_ms)
    return Work(lambda: _poll(context, asked, limit, wait_ms / 1000))


async def _check_known(context: Context, asked: _Watch) -> None:
    """Raise ``AyderError`` for a revision that was compacted, or that the leader never had. A follower may just be behind."""
    store = context.kv.store
    driver = context.broker.driver
    if asked.since > store.revision and driver.ready:
        if not driver.alone:
            await context.broker.read_barrier()
        if asked.since > store.revision:
            raise invalid("since", f"the newest revision is {store.revision}")
    if asked.since <= store.revision:
        context.kv.changes(asked.namespace, asked.since, asked.prefix, limit=1, max_bytes=1)


# -- long-poll ----------------------------------------------------------------------------------------------------
async def _poll(context: Context, asked: _Watch, limit: int, wait_s: float) -> Response:
    await _check_known(context, asked)
    kv, deadline, position = context.kv, trio.current_time() + wait_s, asked.since
    while True:
        if position < kv.store.revision:
            found = kv.changes(asked.namespace, position, asked.prefix, limit=limit, max_bytes=MAX_POLL_BYTES)
            if asked.one_key:
                found = found._replace(changes=[change for change in found.changes if change.key == asked.prefix])
            position = found.reached
            if found.changes:
                context.watchers.changes_sent += len(found.changes)
                return _page(context, found)
            await trio.lowlevel.checkpoint()  # there may be many changes of other keys
            continue
        if trio.current_time() >= deadline or context.broker.shutting_down:
            return _page(context, KvChanges([], position, kv.store.revision))
        watch = kv.watch(asked.namespace, asked.prefix, one_key=asked.one_key)
        try:
            with trio.move_on_at(deadline):
                await watch.changed.wait()
        finally:
            position = max(position, watch.quiet_until(kv.store.revision))
            kv.unwatch(watch)


def _page(context: Context, found: KvChanges) -> Response:
    correction_ms = context.broker.state.timestamps.correction_ms
    changes = b",".join([change_json(change, correction_ms) for change in found.changes])
    facts = (changes, len(found.changes), found.reached, found.revision, b"true" if found.reached < found.revision else b"false")
    return Response(200, b'{"ok":true,"changes":[%b],"count":%d,"next_since":%d,"revision":%d,"truncated":%b}' % facts)


# -- stream -------------------------------------------------------------------------------------------------------
async def _stream(context: Context, asked: _Watch) -> Response:
    place = context.stream_limiter.acquire()
    await _check_known(context, asked)
    return event_stream(_Changes(context, asked), place)


class _Changes(Feed[int]):
    """The changes that a watcher asks for; positions are revisions."""

    pacer: Hub

    def __init__(self, context: Context, asked: _Watch) -> None:
        super().__init__(asked.since)
        self._context = context
        self._asked = asked

    def join(self) -> None:
        """See ``Feed``."""
        asked = self._asked
        self.kind = self.pacer = self._context.watchers.join(asked.namespace, asked.prefix, one_key=asked.one_key)

    def leave(self) -> None:
        """See ``Feed``."""
        self._context.watchers.leave(self.pacer)

    @property
    def end_reason(self) -> str:
        """See ``Feed``. A stream survives a change of leader."""
        return "shutting_down" if self._context.broker.shutting_down else ""

    async def read(self) -> Portion[int] | None:
        """See ``Feed``."""
        if self.position >= self.pacer.frontier:
            return None
        piece = self._context.watchers.batch(self.pacer, self.position)
        if not piece.count:
            await trio.lowlevel.checkpoint()  # there may be many changes of other keys
        return Portion(piece.data, piece.reached, piece.count)

    async def wait(self) -> None:
        """See ``Feed``."""
        await self.pacer.wait()
        self.position = self.pacer.skip_unchanged(self.position)

    def heartbeat(self, position: int) -> bytes:
        """See ``Feed``. The id, of an event without data, lets a resumed stream begin here and not at the last change."""
        return b": heartbeat\nid: %d\n\n" % position

    def count(self, portion: Portion[int], streams: int) -> None:
        """See ``Feed``."""
        self._context.watchers.changes_sent += portion.items * streams
