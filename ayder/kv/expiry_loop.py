"""The leader's task that proposes the removal of expired KV keys as soon as they are due (guarantee TTL-3).

Keys expire by log time, the timestamp of the last applied entry. While any key has a TTL, this task therefore also appends empty
commands (clock ticks) to an idle log, so that log time advances.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import trio

from ayder.kv.command_waiter import CommandWaiter
from ayder.kv.commands import encode_expire
from ayder.kv.expiry import has_expired
from ayder.kv.log_interface import Log
from ayder.kv.state_machine import KvStateMachine
from ayder.model.clocks import next_wake
from ayder.model.commands import KV_CLOCK_TICK, KV_EXPIRE
from ayder.model.errors import AyderError

logger = logging.getLogger("ayder.kv_upkeep")

_TICK_MS: Final = 250
"""The interval between checks for expired keys, which is also the shortest interval between clock ticks."""
_MAX_TICK_MS: Final = 10_000
_TICKS_UNTIL_EXPIRY: Final = 16
"""The time until the next key expires is divided by this, to give the interval between clock ticks."""
_MAX_DUE: Final = 1_000
"""Maximum number of keys that one command removes."""
_MAX_DUE_PER_COMMIT: Final = 8 * _MAX_DUE
_EXPIRY_TIMEOUT_MS: Final = 5_000


class ExpiryLoop:
    """Proposes the removal of expired keys in bounded batches. ``clock_ms`` is the clock that timestamps log entries."""

    def __init__(self, log: Log, clock_ms: Callable[[], int]) -> None:
        self._log = log
        self._store: KvStateMachine = log.state.kv
        self._clock_ms = clock_ms

    async def run(self) -> None:
        """Propose the removal of expired keys, whenever this node is the leader, until cancelled."""
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _TICK_MS / 1000))
            now_ms = self._clock_ms()
            is_leader = self._log.driver.ready
            if is_leader and self._store.ttl_keys > 0:
                try:
                    await self._remove_due(now_ms)
                except AyderError as error:  # rejected, or the outcome is unknown; the next iteration retries
                    logger.info("could not commit the removal of expired KV keys; retrying", extra={"reason": error.message})

    async def _remove_due(self, now_ms: int) -> None:
        """Remove the keys that have expired by ``now_ms``.

        This task waits for each batch to commit, and clients can write many keys meanwhile. With batches of a fixed size, keys
        could expire faster than they are removed. So each batch grows by the number of changes made during the previous one.
        """
        limit = _MAX_DUE
        while self._has_due_keys(now_ms):
            revision_before = self._store.revision  # the revision counts all changes, including removals
            removed = await self._remove(self._store.due(now_ms, limit))
            other_changes = self._store.revision - revision_before - removed
            limit = min(_MAX_DUE + other_changes, _MAX_DUE_PER_COMMIT)
        self._tick_if_stale(now_ms)

    def _has_due_keys(self, now_ms: int) -> bool:
        next_ms = self._store.next_expiry_ms()
        return next_ms is not None and has_expired(next_ms, now_ms)

    async def _remove(self, due: list[tuple[bytes, int]]) -> int:
        """Commit the removal of these (key, version) pairs, and return the number of keys that were removed."""
        # ``due`` is empty while the store skips the expiries of overwritten keys. Other tasks must run in that case too.
        await trio.lowlevel.checkpoint()

        # Submit all commands before waiting for any, so that they can share a commit.
        waiters = []
        for at in range(0, len(due), _MAX_DUE):
            waiter = CommandWaiter(self._log.clock_ns() + _EXPIRY_TIMEOUT_MS * 1_000_000)
            self._log.submit(KV_EXPIRE, encode_expire(due[at : at + _MAX_DUE]), waiter)
            waiters.append(waiter)
        removed = 0
        for waiter in waiters:
            result, _ = await waiter.result()
            removed += result.removed
        return removed

    def _tick_if_stale(self, now_ms: int) -> None:
        """Append an empty command if the last entry's timestamp is too far behind ``now_ms``, so that TTLs keep counting down.

        The allowed lag is a sixteenth of the time until the next key expires, but at least 250 ms and at most 10 s.
        """
        next_ms = self._store.next_expiry_ms()
        log_time_ms = self._log.state.log_time_ms
        if next_ms is None:
            return
        until_expiry_ms = next_ms - log_time_ms
        max_lag_ms = min(max(until_expiry_ms // _TICKS_UNTIL_EXPIRY, _TICK_MS), _MAX_TICK_MS)
        if now_ms - log_time_ms >= max_lag_ms and not self._log.driver.refuse_until_ns:  # a full disk would reject it
            self._log.submit(KV_CLOCK_TICK, b"", None)
