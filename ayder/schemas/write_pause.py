"""Pauses the writes that use a schema while it gets a new version, or while a topic replaces it with another setting.

A record is validated before it is queued for the log, but gets its log time only when it leaves the queue. Readers choose the
schema by that time (``versions/history.py``). No record may therefore be in the queue together with a change of its schema.
A change takes these steps:

1. Begin the pause. From now on, validation holds back the records for topics with this schema.
2. Wait for the writes that are already queued.
3. Submit the change, with a log time above theirs.
4. End the pause when the change has been applied or rejected. That can be after its request has timed out.

Only one schema is paused at a time, because the registry makes one change at a time.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import attrs
import trio

from ayder.model.errors import AyderError, ErrorCode

if TYPE_CHECKING:
    from ayder.broker.writing.proposer import Proposer


@attrs.define(eq=False)
class WritePause:
    """A wait that times out raises ``AyderError`` (no_quorum), in which case nothing has been submitted."""

    _timeout_s: float
    """The limit for a wait, unless a request has its own."""
    schema_name: str | None = None
    """The schema whose writes are paused, if any."""
    _ended: trio.Event = attrs.Factory(trio.Event)

    async def wait_for(self, schema_name: str, *, timeout_ms: int | None = None) -> None:
        """Wait until writes with this schema are not paused. That holds until the caller's next ``await``."""
        timeout_s = self._timeout_s if timeout_ms is None else timeout_ms / 1000
        deadline = trio.current_time() + timeout_s
        while self.schema_name == schema_name:
            await _wait(self._ended, deadline, "a schema change")

    async def wait_for_earlier_change(self) -> None:
        """Wait for a change that is still queued after its request has timed out."""
        if self.schema_name is not None:
            await self.wait_for(self.schema_name)

    @asynccontextmanager
    async def during_change(self, schema_name: str, proposer: Proposer) -> AsyncIterator[None]:
        """Pause writes for the ``async with`` block, which executes the change. The caller holds the registry's lock."""
        await self.wait_for_earlier_change()
        self.schema_name = schema_name
        self._ended = trio.Event()
        try:
            flushed = trio.Event()
            proposer.call_after_queued(flushed.set)
            if not flushed.is_set():
                await _wait(flushed, trio.current_time() + self._timeout_s, "earlier writes")
            yield
        except BaseException:
            proposer.call_after_queued(self._end)  # the change may still be applied
            raise
        self._end()

    def _end(self) -> None:
        self.schema_name = None
        self._ended.set()


async def _wait(event: trio.Event, deadline: float, description: str) -> None:
    with trio.move_on_at(deadline):
        await event.wait()
        return
    raise AyderError(ErrorCode.NO_QUORUM, f"timed out waiting for {description} to be committed; nothing happened")
