"""The receive requests of one queue that are waiting for records.

Each request waits inside a cancel scope of its own, and is woken by cancelling that scope. Waking promises nothing: the request
looks for records again, and may have to wait once more.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.topics import Topic
from ayder.raft.driver import Driver
from ayder.runtime.slices import call_in_turn


class WaitingWorkers:
    """Lets a queue's workers wait, and wakes one or all of them without disturbing the topic's other queues."""

    def __init__(self, driver: Driver, fetcher: Fetcher, topic: Topic) -> None:
        self._driver = driver
        self._fetcher = fetcher
        self._topic = topic
        self.scopes_by_worker: dict[str, set[trio.CancelScope]] = {}
        """The cancel scope of each waiting request, by the name of its worker."""
        self._watch_lock = trio.Lock()
        """Held by the one request that watches the partitions on behalf of all."""
        self._seen_ends: list[int] = []
        """Each partition's end offset when a watching request last looked."""

    async def wait(self, worker: str, deadline: float, on_new_records: Callable[[int], None] | None) -> None:
        """Wait until ``worker`` is woken, records are appended to the topic, or Trio's clock reaches ``deadline``.

        If each partition belongs to one worker, an append concerns only that worker. Pass ``on_new_records`` in that case. An
        append then does not end the wait. It calls this function with the partition's number, to wake the right worker.
        """
        with trio.move_on_at(deadline) as scope:
            scopes = self.scopes_by_worker.setdefault(worker, set())
            scopes.add(scope)
            try:
                if on_new_records is None:
                    await self._fetcher.wakeups.topic_grown(self._topic.topic_id).wait()
                else:
                    await self._watch_partitions(on_new_records)
            finally:
                scopes.discard(scope)
                # Waking a worker removes its set, so the one that is stored now may belong to its later requests.
                if not scopes and self.scopes_by_worker.get(worker) is scopes:
                    del self.scopes_by_worker[worker]

    async def _watch_partitions(self, on_new_records: Callable[[int], None]) -> None:
        """Call ``on_new_records`` with the number of each partition that grows.

        One request watches at a time, and the others wait for the lock. This runs until it is cancelled, or until all must stop
        waiting because leadership is lost, the topic is deleted or the node shuts down.
        """
        wakeups = self._fetcher.wakeups
        partitions = self._topic.partitions
        async with self._watch_lock:
            while self._driver.ready and self._fetcher.is_live(partitions[0]) and not wakeups.shutting_down:
                previous_ends = self._seen_ends
                self._seen_ends = [partition.next_offset for partition in partitions]
                for number, end in enumerate(self._seen_ends):
                    previous_end = previous_ends[number] if number < len(previous_ends) else 0
                    if end > previous_end:
                        on_new_records(number)
                await wakeups.topic_grown(self._topic.topic_id).wait()

    def wake_all(self) -> None:
        """End the waits of all workers."""
        for worker in list(self.scopes_by_worker):
            self.wake(worker)

    def wake(self, worker: str) -> None:
        """End the waits of one worker."""
        for scope in self.scopes_by_worker.pop(worker, ()):
            call_in_turn(scope.cancel)  # spreads a large number of wake-ups over several iterations of the event loop
