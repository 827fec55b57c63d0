"""Assign partitions to the workers of a queue that is ordered by partition.

A partition's *owner* is the only worker that receives its records. Ownership is replicated state, but only the leader knows when
each worker was last active. A new leader initially treats every owner as active.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

_GRACE_PERIOD_MS: Final = 30_000
"""Time for which a new leader treats an owner as active without having heard from it."""


class PartitionAssignor:
    """Spreads partitions evenly over a queue's active workers.

    A partition moves to another worker to restore the balance, or because its owner has stopped polling. It never moves while
    its owner holds a lease on it, because that worker may just be busy with a long job.
    """

    def __init__(self, owners: Mapping[int, str], now_ms: int) -> None:
        """``owners`` maps each assigned partition to its worker."""
        self._active_until = dict.fromkeys(owners.values(), now_ms + _GRACE_PERIOD_MS)
        self._moving: dict[int, str] = {}
        """Partitions that are being reassigned, with their next owner. The current owner receives no more records from them."""

    def mark_active(self, worker: str, until_ms: int) -> None:
        self._active_until[worker] = max(self._active_until.get(worker, 0), until_ms)

    def is_active(self, worker: str, now_ms: int) -> bool:
        return self._active_until.get(worker, 0) > now_ms

    def forget(self, worker: str) -> None:
        self._active_until.pop(worker, None)
        self._moving = {number: to for number, to in self._moving.items() if to != worker}

    def next_change_ms(self) -> int | None:
        """Return the log time at which the next worker becomes inactive unless it sends another request."""
        return min(self._active_until.values(), default=None)

    def may_read(self, worker: str, partition: int) -> bool:
        return self._moving.get(partition, worker) == worker

    def claims(self, worker: str, owners: Mapping[int, str], now_ms: int, busy: Callable[[int], bool]) -> list[int]:
        """Return the partitions to assign to ``worker`` now.

        ``owners`` maps every partition to its owner, or to "" if it has none. ``busy`` returns whether a partition's owner
        holds a lease on it. Partitions without an active owner are taken first, then those of the worker that has the most.
        """
        self._active_until = {name: until for name, until in self._active_until.items() if until > now_ms or name == worker}
        self._moving = {number: to for number, to in self._moving.items() if to in self._active_until and owners[number] != to}
        unassigned: list[int] = []
        held: dict[str, list[int]] = {name: [] for name in (*self._active_until, worker)}
        for number, owner in owners.items():
            held.get(owner, unassigned).append(number)

        fair_share, remainder = divmod(len(owners), len(held))
        max_share = fair_share + 1 if remainder else fair_share
        share = len(held[worker])
        free = [number for number in unassigned if number not in self._moving and not busy(number)]
        claimed = free[: max(0, max_share - share)]
        share += len(claimed) + sum(to == worker for to in self._moving.values())
        # Reserve partitions of the worker that has the most. Each is handed over below, once its current leases have ended.
        while share < fair_share:
            donor = max(held, key=lambda name: len(self._not_moving(held[name])))
            kept = self._not_moving(held[donor])
            if donor == worker or len(kept) < share + 2:  # a move would not improve the balance
                break
            idle = (number for number in reversed(kept) if not busy(number))
            self._moving[next(idle, kept[-1])] = worker
            share += 1

        ready = [number for number, to in self._moving.items() if to == worker and not busy(number)]
        for number in ready:
            del self._moving[number]
        return claimed + ready

    def _not_moving(self, numbers: list[int]) -> list[int]:
        return [number for number in numbers if number not in self._moving]
