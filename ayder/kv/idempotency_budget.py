"""The task that keeps the KV store's idempotency keys within ``kv.idempotency_budget_bytes``.

When the keys exceed the budget, the leader computes a *share*: the largest number of keys that every namespace can keep within
nine tenths of it. It then proposes KV_FORGET commands for the namespaces that have more, so a busy namespace cannot displace the
keys of a quiet one. Keys younger than two minutes always stay, even beyond the budget. The budget rejects no write.

The share is part of each command, so the members need not have the same setting.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import trio

from ayder.kv.api import KvApi
from ayder.kv.command_waiter import CommandWaiter
from ayder.kv.idempotency import HEADS, MINIMUM_S, WindowLimits, can_forget, encode_forget, held_keys
from ayder.kv.log_interface import Log
from ayder.model.clocks import next_wake
from ayder.model.commands import KV_FORGET
from ayder.model.errors import AyderError
from ayder.storage.filesystem.files import in_batches
from ayder.storage.interface import SCAN_BYTES, KvDamaged

logger = logging.getLogger("ayder.idempotency")

KEYS_AT_ONCE: Final = 500
"""About how many idempotency keys one commit removes."""
_NAMESPACES_AT_ONCE: Final = 200
_NAMESPACES_PER_S: Final = 5_000
"""A pass reads every namespace, so the pause after it grows with their number."""
_CHECK_INTERVAL_S: Final = 1.0
_COMMAND_TIMEOUT_NS: Final = 5_000_000_000
_TARGET_RATIO: Final = 0.9
_COUNT_FROM_RATIO: Final = 0.5
"""Without a budget, the keys are counted once the store is this full, so that a later ``kv_full`` error can name them."""


def share_of(namespaces_by_size: Counter[int], max_keys: int) -> int:
    """Return the largest number of keys per namespace that leaves at most ``max_keys`` in all."""

    def keys_left(share: int) -> int:
        return sum(min(size, share) * namespaces for size, namespaces in namespaces_by_size.items())

    shares = range(max(namespaces_by_size, default=0) + 1)
    return bisect_right(shares, max_keys, key=keys_left) - 1


async def forget(
    submit: Callable[[int, bytes, CommandWaiter], None], namespaces: Iterable[bytes], window: WindowLimits, deadline_ns: int
) -> int:
    """Remove some of each namespace's keys beyond ``window``, in one commit, and return their number. Raises ``AyderError``."""
    waiters = []
    for namespace in namespaces:
        waiter = CommandWaiter(deadline_ns)
        submit(KV_FORGET, encode_forget(namespace, window, KEYS_AT_ONCE), waiter)
        waiters.append(waiter)
    removed = 0
    for waiter in waiters:
        result, _ = await waiter.result()
        removed += result.removed
    return removed


class IdempotencyBudget:
    """Enforces ``kv.idempotency_budget_bytes``. ``clock_ms`` is the clock that timestamps log entries."""

    def __init__(self, log: Log, kv: KvApi, clock_ms: Callable[[], int]) -> None:
        self._log = log
        self._kv = kv
        self._store = kv.store
        self._clock_ms = clock_ms

    async def run(self) -> None:
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _CHECK_INTERVAL_S))
            needs_count = self._kv.idempotency_budget_bytes > 0 or self._kv.fill_ratio() >= _COUNT_FROM_RATIO
            if not needs_count or self._store.damage:
                continue
            try:
                while self._kv.parts() is None:  # noqa: ASYNC110, RUF100 - each call counts some more items
                    await trio.lowlevel.checkpoint()
                if self._must_shrink_to(1.0):
                    await self._shrink()
            except KvDamaged as damage:
                self._store.report(damage)
            except AyderError as error:
                logger.info("cannot free idempotency keys now; retrying", extra={"reason": error.message})

    def _must_shrink_to(self, ratio: float) -> bool:
        """Return whether the keys exceed this fraction of the budget, and this node can remove some."""
        return (
            self._log.driver.ready
            and 0 < self._kv.idempotency_budget_bytes * ratio < self._store.internal_usage.idempotency_bytes
        )

    async def _shrink(self) -> None:
        kept_ratio = self._kv.idempotency_budget_bytes * _TARGET_RATIO / self._store.internal_usage.idempotency_bytes
        namespaces_by_size: Counter[int] = Counter()
        for namespaces in self._pages_of_namespaces():
            namespaces_by_size.update(held_keys(self._store, namespace) for namespace in namespaces)
            await trio.lowlevel.checkpoint()
        all_keys = sum(size * count for size, count in namespaces_by_size.items())
        share = share_of(namespaces_by_size, int(all_keys * kept_ratio))

        window = WindowLimits(share, self._log.config.topics.idempotency_window_ms, MINIMUM_S)
        for namespaces in self._pages_of_namespaces():
            await self._forget_beyond(window, namespaces)
            await trio.lowlevel.checkpoint()
        await trio.sleep(namespaces_by_size.total() / _NAMESPACES_PER_S)

    def _pages_of_namespaces(self) -> Iterator[list[bytes]]:
        """Yield the prefixes of all namespaces that have had an idempotency key. The store may change between pages."""
        after: bytes | None = b""
        while after is not None:
            page = self._store.page(HEADS, after, _NAMESPACES_AT_ONCE, SCAN_BYTES)
            yield [entry.key.removeprefix(HEADS) for entry in page.entries]
            after = page.next_after

    async def _forget_beyond(self, window: WindowLimits, namespaces: list[bytes]) -> None:
        def surplus(namespace: bytes) -> int:
            return max(1, held_keys(self._store, namespace) - window.entries)

        now_ms = self._clock_ms()  # read once, or the keys that age meanwhile could keep this loop going
        while namespaces := [namespace for namespace in namespaces if can_forget(self._store, namespace, window, now_ms)]:
            for batch in in_batches(namespaces, surplus, KEYS_AT_ONCE):
                # Removals wait in memory for a flush too, and must leave space for clients' writes.
                is_flush_behind = self._store.overlay_bytes > self._log.config.kv.max_overlay_bytes // 2
                if is_flush_behind or not self._must_shrink_to(_TARGET_RATIO):
                    return
                await forget(self._log.submit, batch, window, self._log.clock_ns() + _COMMAND_TIMEOUT_NS)
