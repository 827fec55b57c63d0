"""Gives records to the workers of queues and takes them back: what the calls of workers do.

Owns: creating queues, waiting for records, the lifetime of ``Line``. Must not know: HTTP, how records are chosen.

Invariants: it serves only on the leader; each wait has a deadline; when the leadership changes, everything here is forgotten, and
the next leader makes it anew from the replicated state.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

import trio

from ayder.broker.broker import Broker
from ayder.broker.levels import FeatureLevels
from ayder.broker.queues.handout import Handout, Settlement, Wanted, nothing
from ayder.broker.queues.last_attempts import GivenBack, LastLetters, Range, bury_exhausted, by_attempts, give_back, last_letters
from ayder.broker.queues.line import Cold, Line
from ayder.broker.queues.open_steps import Taker
from ayder.broker.queues.reading_ahead import ReadingAhead
from ayder.broker.record_reader import Fetcher, Page
from ayder.broker.state.queues import BY_PARTITION, Queue, QueueChanged
from ayder.broker.state.topics import Topic
from ayder.model.commands import QUEUES_LEVEL, ClaimPartitions, PutQueue, QueueSettings
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_steps import Step

__all__ = ["USUAL_SETTINGS", "QueueDesk"]

USUAL_SETTINGS: Final = QueueSettings(backoff_ms=(1000, 10_000, 60_000))
"""Of a queue that nobody has set up. With no wait a record that always fails would keep its workers, and the log, busy."""
_LOOK_S: Final = 1.0
"""Maximum time, in seconds, that a non-blocking receive spends skipping ineligible records."""
_LEASE_COMMIT_S: Final = 1.0
"""Maximum time, in seconds, that a cancelled receive goes on waiting for leases that it has proposed."""
_FEW_RECORDS: Final = 100
_SHORT_READ_BYTES: Final = 256 << 10
"""A page of few records is tried with this size first: reading ``max_bytes`` ahead would evict other partitions."""


class QueueDesk:
    """All queues of the topics that this node leads."""

    def __init__(self, broker: Broker, fetcher: Fetcher, levels: FeatureLevels) -> None:
        self._broker = broker
        self._fetcher = fetcher
        self._levels = levels
        self._ahead = ReadingAhead(fetcher)
        self._lines: dict[int, Line] = {}
        self._opening = trio.Lock()
        broker.erased.holders.append(self._forget_records)

    def _forget_records(self, _uids: Collection[int]) -> None:
        for line in self._lines.values():
            line.forget_records()

    async def run(self) -> None:
        """Read records before workers ask for them, until cancelled."""
        await self._ahead.run()

    def standing_changed(self) -> None:
        """The term, the role or the leader changed."""
        for line in self._lines.values():
            line.close()
        self._lines.clear()

    def find(self, topic: Topic, group: str) -> Queue | None:
        """The queue, if the group shares this topic already."""
        return self._broker.state.queues.by_name.get((topic.topic_id, group))

    async def open(self, topic: Topic, group: str, settings: QueueSettings | None = None) -> Queue:
        """Have the group share the topic, with other settings if they are given. Raises ``AyderError``."""
        async with self._opening:  # else the usual settings could replace those that another client is just giving
            if settings is None and (queue := self.find(topic, group)) is not None:
                return queue
            return await self._put(topic, group, settings)

    async def _put(self, topic: Topic, group: str, settings: QueueSettings | None) -> Queue:
        most = self._broker.config.topics.max_groups
        if settings is None and len(self._broker.state.queues.by_id) >= most:
            raise AyderError(ErrorCode.INVALID_REQUEST, f"there are {most} queues already: remove groups first", max_groups=most)
        self._broker.proposals.put_first(self._levels.require(QUEUES_LEVEL))
        result, _ = await self._broker.execute(PutQueue(topic.topic_id, group, settings or USUAL_SETTINGS))
        assert isinstance(result, QueueChanged), result
        queue = self._broker.state.queues.by_id.get(result.queue_id)
        if queue is None:
            raise AyderError(ErrorCode.TOPIC_NOT_FOUND, "the topic was deleted", topic=topic.name)
        return queue

    def line(self, queue: Queue, topic: Topic) -> Line:
        """The queue as this leader serves it."""
        line = self._lines.get(queue.queue_id)
        if line is None or line.queue is not queue:
            known = self._broker.state.queues.by_id
            self._lines = {number: one for number, one in self._lines.items() if known.get(number) is one.queue}
            line = self._lines[queue.queue_id] = Line(self._broker, self._fetcher, self._ahead, queue, topic)
        return line

    # -- records for workers --------------------------------------------------------------------------------------
    def at_once(self, queue: Queue, topic: Topic, wanted: Wanted, before: Settlement | None = None) -> Handout | None:
        """What can be given out without waiting for anything but the log; ``None``: ask ``receive``. Raises ``AyderError``.

        ``before``: see ``Line.hand_out``. Where this returns nothing, or raises, it was not submitted.
        """
        line = self.line(queue, topic)
        if queue.settings.order == BY_PARTITION or line.exhausted or line.should_read:
            return None
        handout = line.hand_out(wanted, self._broker.driver.clock_ms(), before)
        return handout if handout.count else None

    async def receive(self, queue: Queue, topic: Topic, wanted: Wanted, wait_ms: int) -> Handout:
        """Records for a worker, or none after ``wait_ms``. Raises ``AyderError``."""
        deadline = trio.current_time() + wait_ms / 1000
        while True:
            line = self.line(queue, topic)
            if line.should_read:
                async with line.reading:
                    await self._warm(line)
            if line.exhausted:
                await bury_exhausted(self._broker, self._fetcher, line)
            if queue.settings.order == BY_PARTITION:
                await self._claim(line, wanted)
                handout = await self._look(line, wanted, deadline)
            else:
                handout = nothing()
                if wait_ms:
                    with trio.move_on_at(deadline):
                        async with line.turn:
                            handout = await self._look(line, wanted, deadline)
                if not handout.count and not line.exhausted and trio.current_time() >= deadline:
                    handout = await self._look(line, wanted, deadline)  # its time may have been over before its turn came
            if handout.count:
                await self.applied(handout)
            if line.exhausted and not handout.leased:
                continue
            if handout.leased or trio.current_time() >= deadline or self._broker.shutting_down:
                return handout
            if not self._broker.driver.ready:
                raise self._broker.not_ready()
            if topic.topic_id not in self._broker.state.catalogue.by_id:
                raise AyderError(ErrorCode.TOPIC_NOT_FOUND, "the topic was deleted", topic=topic.name)

    async def _look(self, line: Line, wanted: Wanted, deadline: float) -> Handout:
        """Choose records; wait once if there are none."""
        look_until = max(deadline, trio.current_time() + _LOOK_S)
        while True:
            grown = self._broker.topic_grown(line.topic.topic_id)
            handout = await self._choose(line, wanted)
            if handout.count or line.exhausted or line.closed or self._broker.shutting_down:
                return handout
            if (line.cold is not None or line.looked_through) and trio.current_time() < look_until:
                await trio.lowlevel.checkpoint()
                continue
            if trio.current_time() >= deadline:
                return handout
            now_ms = self._broker.driver.clock_ms()
            due_ms = line.due_ms(now_ms)
            soonest = deadline if due_ms is None else min(deadline, trio.current_time() + max(due_ms - now_ms, 1) / 1000)
            with trio.move_on_at(soonest):
                await grown.wait()
            return handout

    async def _choose(self, line: Line, wanted: Wanted) -> Handout:
        """Choose records, reading one page from disk if there are none in memory.

        The page is chosen, read and used under one lock, so no other worker can replace it. The queue therefore advances with
        every read, whatever the caches hold.
        """
        handout = await self._hand_out(line, wanted)
        if handout.count or line.cold is None:
            return handout
        async with line.reading:
            handout = await self._hand_out(line, wanted)  # the previous holder may have read or taken these records
            if handout.count or line.cold is None:
                return handout
            await self._warm(line)
            return await self._hand_out(line, wanted)

    async def _hand_out(self, line: Line, wanted: Wanted) -> Handout:
        await trio.lowlevel.checkpoint_if_cancelled()  # lease nothing to a worker that has gone or lost its token
        return nothing() if line.exhausted else line.hand_out(wanted, self._broker.driver.clock_ms())

    async def _warm(self, line: Line) -> None:
        """Read ``line.cold`` into ``line.warm``, even if this worker gives up. The caller holds ``line.reading``."""
        cold = line.cold
        if cold is None:
            return
        try:
            if self._fetcher.from_memory(cold.partition, cold.offset, cold.count, cold.max_bytes) is None:
                with trio.CancelScope(shield=True):
                    line.warm = await self._read(cold)
        finally:
            line.cold = None  # only now, because workers that arrive during the read report the same page

    async def _read(self, cold: Cold) -> Page:
        if cold.count <= _FEW_RECORDS and cold.max_bytes > _SHORT_READ_BYTES:
            page = await self._fetcher.fetch(cold.partition, cold.offset, cold.count, _SHORT_READ_BYTES)
            if page.count == cold.count or not page.truncated:
                return page
        return await self._fetcher.fetch(cold.partition, cold.offset, cold.count, cold.max_bytes)

    async def applied(self, handout: Handout) -> None:
        """Wait until the log has the leases. Raises ``AyderError``."""
        done, errors = trio.Event(), list[AyderError]()

        def tell(error: AyderError | None) -> None:
            if error is not None:
                errors.append(error)
            done.set()

        handout.on_done = tell
        # The leases are already proposed. A worker whose token is revoked now still gets them, or they would sit idle.
        with trio.CancelScope(deadline=trio.current_time() + _LEASE_COMMIT_S, shield=True):
            await done.wait()
        if not done.is_set():
            await done.wait()
        if errors:
            raise errors[0]

    async def _claim(self, line: Line, wanted: Wanted) -> None:
        """Give a worker the partitions that are its share."""
        claims = line.claims(wanted, self._broker.driver.clock_ms())
        if claims:
            line.steps.close()
            await self._broker.execute(ClaimPartitions(line.queue.queue_id, tuple(claims), wanted.worker))

    # -- records from workers -------------------------------------------------------------------------------------
    def settle(self, queue: Queue, topic: Topic, steps: Sequence[Step], taker: Taker) -> None:
        """Acknowledge records, give them back or extend their leases. Raises ``AyderError``, and then nothing happened."""
        self.line(queue, topic).steps.add(steps, taker)

    def has_last_attempt(self, queue: Queue, ranges: Sequence[Range]) -> bool:
        """Whether records that are given back were tried for the last time: then ``give_back`` must see to them."""
        return any(spent for *_, spent in by_attempts(self._broker, queue, ranges))

    async def give_back(self, queue: Queue, topic: Topic, ranges: Sequence[Range], delay_ms: int, reason: str) -> GivenBack:
        """Give records back, those that were tried for the last time into the topic for dead letters. Raises ``AyderError``."""
        return await give_back(self._broker, self._fetcher, self.line(queue, topic), ranges, delay_ms, reason)

    async def last_letters(self, queue: Queue, topic: Topic, ranges: Sequence[Range], reason: str, max_bytes: int) -> LastLetters:
        """What a transaction needs to give records back of which some were tried for the last time. Raises ``AyderError``."""
        return await last_letters(self._broker, self._fetcher, queue, topic, ranges, reason, max_bytes)
