"""Client operations, and a consistency checker for their history that needs no search.

Each response is a statement about monotonic registers: a partition's end offset, its log start offset, and a group's
committed offset. An operation that begins after another has completed must not observe an older value (L8, L9, L11, T-2).
Offsets are unique, acknowledged records are in the log (L1, L2, L10), and rejected records are not (L5).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import attrs

__all__ = ["Fact", "Operation", "check_history"]

Register = tuple[str, int]
"""A register's kind ("end", "start" or "group") and its partition uid."""


@attrs.frozen(slots=True)
class Fact:
    """A response's evidence about one register, which had reached at least ``least`` when the operation completed."""

    register: Register
    least: int
    known: int = -1
    """The value that the node observed, which must reflect all earlier operations, or -1 if the response shows none."""


@attrs.define(slots=True, eq=False)
class Operation:
    """One operation as its client sees it, including all retries."""

    client: int
    number: int
    kind: str
    began: float
    ended: float = -1.0
    key: int | None = None
    """The idempotency key, which is the number of the operation that first used it."""
    window: int = 0
    parts: tuple[tuple[bytes, ...], ...] = ()
    """The values to append, as one tuple per partition."""
    facts: tuple[Fact, ...] = ()
    places: tuple[tuple[int, int], ...] = ()
    """The acknowledged position of each part, as (partition uid, base offset)."""
    attempt: int = 0
    refusals: int = 0
    """Number of attempts that were rejected with a guarantee that they had no effect."""
    over: bool = False
    """Whether the client has finished or abandoned the operation."""
    window_uid: int = 0
    number_of: tuple[int, ...] = ()
    """The partition and offset of a command. For an append, a second element of 1 selects the second topic."""

    @property
    def refused(self) -> bool:
        """Whether every attempt was definitely rejected, so that the request must never take effect (API-0)."""
        return self.over and self.ended < 0 and self.attempt == self.refusals


def check_history(
    history: Sequence[Operation], values: Mapping[int, Sequence[bytes]], seen: set[int], finally_: Mapping[Register, int]
) -> None:
    """Check a history against the final log. Raise ``AssertionError`` with a description of any anomaly."""
    done = [operation for operation in history if operation.ended >= 0]
    for operation in done:
        for part, (uid, base) in zip(operation.parts, operation.places, strict=True):
            held = tuple(values.get(uid, ())[base : base + len(part)])
            assert held == part, ("L1, L2, L10: acknowledged records were lost, moved or torn", operation, held)
    for operation in history:
        assert not (operation.refused and operation.number in seen), ("L5: a rejected write took effect", operation)
    _check_order(done, finally_)


def _check_order(done: Sequence[Operation], finally_: Mapping[Register, int]) -> None:
    ends = [(operation.ended, fact) for operation in done for fact in operation.facts if fact.least >= 0]
    ends.sort(key=lambda end: end[0])
    floors: dict[Register, int] = {}
    position = 0
    for operation in sorted(done, key=lambda one: one.began):
        while position < len(ends) and ends[position][0] < operation.began:
            fact = ends[position][1]
            floors[fact.register] = max(floors.get(fact.register, -1), fact.least)
            position += 1
        for fact in operation.facts:
            floor = floors.get(fact.register, -1)
            assert fact.known < 0 or fact.known >= floor, (
                "L8, L9, T-2: observed a stale value",
                operation,
                fact,
                floor,
            )
    for operation in done:
        for fact in operation.facts:
            last = finally_.get(fact.register)
            assert last is None or fact.least <= last, (
                "L6, L11: an acknowledged or observed value was lost",
                operation,
                fact,
                last,
            )
