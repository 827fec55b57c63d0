"""Share a queue's deliveries between redeliveries and new records, so that neither kind starves the other.

Redeliveries go first, but each one that overtakes a new record adds to a *debt*, and each new record that is delivered takes one
off. When the debt reaches ``TURN``, new records go first until it is 0. While both kinds are due, the order is therefore::

    R R R R N N N N R R R R N N N N ...
"""

from __future__ import annotations

import enum
from typing import Final

import attrs

TURN: Final = 4


class Kind(enum.IntEnum):
    NEW = 0
    """No handler has had the record. It may have waited for a delay or for an earlier record with its key, or have been spare."""
    REDELIVERY = 1
    """The record was nacked or released, or its lease expired."""


@attrs.define
class TurnTracker:
    _debt: int = 0
    _is_repaying: bool = False

    def next(self) -> tuple[Kind, int]:
        """Return the kind that goes next if both are due, and how many deliveries are left of its turn."""
        if self._is_repaying:
            return Kind.NEW, self._debt
        return Kind.REDELIVERY, TURN - self._debt

    def delivered_new(self, count: int) -> None:
        if count < self._debt:
            self._debt -= count
        elif self._debt:
            self.reset()

    def overtook_new(self, count: int) -> None:
        """Count redeliveries that were made in their turn, while a new record was due."""
        self._debt += count
        self._is_repaying = self._debt >= TURN

    def reset(self) -> None:
        """Cancel the debt, because it is repaid or no new record is due."""
        self._debt = 0
        self._is_repaying = False
