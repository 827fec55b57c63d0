"""Holds back writes while a change of their topic is on its way through the log. Two kinds of change need that.

**A schema changes**: it gets a new version, or a topic replaces it. A record is validated before it is queued for the log, but
gets its log time only when it leaves the queue, and readers choose the schema by that time (``schemas/versions/history.py``). No
record may therefore be in the queue together with such a change. All writes to the topics with that schema wait.

**Partitions are added.** A retry is recognised only by the partition that stored its first attempt, and the node can look that
up only once the attempt is applied (``state/topics.py:partitions_at_first_use``). Idempotent writes therefore wait for the
change, which follows all earlier attempts in the log.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import attrs
import trio

from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError, ErrorCode


@attrs.define(eq=False)
class WritePauses:
    """A wait that times out raises ``AyderError`` (no_quorum), in which case nothing has been submitted."""

    timeout_s: float
    _call_after_queued: Callable[[Callable[[], None]], None]
    active: dict[str | int, trio.Event] = attrs.Factory(dict)
    """The event that ends each pause, by the name of the changing schema or the id of the growing topic."""

    def pause_for(self, topic: Topic, is_idempotent: bool) -> trio.Event | None:
        """Return a pause for which a write must wait, if there is one."""
        if is_idempotent and topic.topic_id in self.active:
            return self.active[topic.topic_id]
        return None if topic.schema is None else self.active.get(topic.schema.name)

    def deadline(self, timeout_ms: int | None = None) -> float:
        """Return the Trio time until which a request may wait. ``None`` selects the default time limit."""
        return trio.current_time() + (self.timeout_s if timeout_ms is None else timeout_ms / 1000)

    async def wait(self, event: trio.Event, deadline: float, awaited: str = "a change of a schema or of partitions") -> None:
        with trio.move_on_at(deadline):
            await event.wait()
            return
        raise AyderError(ErrorCode.NO_QUORUM, f"timed out waiting for {awaited} to be committed; nothing happened")

    async def wait_for_schema_change(self) -> None:
        """Wait until no schema is changing. A change may still be queued after its request has timed out."""
        deadline = self.deadline()
        while names := [subject for subject in self.active if isinstance(subject, str)]:
            await self.wait(self.active[names[0]], deadline)

    @contextmanager
    def paused(self, subject: str | int) -> Iterator[None]:
        """Pause writes until the change that the block executes is applied or rejected, even if the block times out first."""
        self.active[subject] = trio.Event()
        try:
            yield
        except BaseException:
            self._call_after_queued(lambda: self.active.pop(subject).set())
            raise
        self.active.pop(subject).set()

    @asynccontextmanager
    async def changing_schema(self, name: str) -> AsyncIterator[None]:
        """Like ``paused``, but let the queued writes finish before the block. One schema changes at a time."""
        await self.wait_for_schema_change()
        with self.paused(name):
            flushed = trio.Event()
            self._call_after_queued(flushed.set)
            if not flushed.is_set():
                await self.wait(flushed, self.deadline(), "earlier writes")
            yield
