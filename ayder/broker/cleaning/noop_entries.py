"""Appends the broker's no-op entries, and decides when followers need one.

A node frees space only after new checkpoints, and each of those needs a new entry. A follower cannot append one, and clients
write none while they are idle or rejected. The leader cannot tell from its own log when a follower needs one: it may have space
itself, or be unable to free any. So there is one rule, counted in rounds of the log cleaner since the last deletion:

* An idle leader appends an entry in each of the first ``_ROUNDS_AFTER_DELETION`` rounds.
* After those, it does so only while a follower's disk is full, and at doubling intervals, so that the entries cannot use up that
  follower's reserve.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs

from ayder.broker.writing.proposer import Proposer
from ayder.model.commands import TrimPartitions
from ayder.model.errors import AyderError
from ayder.raft.driver import Driver

_ROUNDS_AFTER_DELETION: Final = 60


@attrs.define(eq=False, repr=False)
class NoOpEntries:
    _driver: Driver
    _proposer: Proposer
    _contents: Callable[[], object]
    """Returns a value that changes when keys or records are deleted."""
    _seen_contents: object = None
    """That value in the last round, if this node led and a follower was full. A new leader thus assumes a deletion."""
    _rounds_since_deletion: int = _ROUNDS_AFTER_DELETION

    async def append(self) -> bool:
        """Append a no-op entry, of a kind that is accepted on a full disk, and return whether that succeeded."""
        try:
            await self._proposer.execute(TrimPartitions(()))
        except AyderError:
            return False
        return True

    async def end_round(self, *, had_new_garbage: bool, was_idle: bool) -> None:
        """Append an entry if the followers are due one. The log cleaner calls this in each round of its collect loop."""
        driver = self._driver
        has_followers = driver.ready and not driver.alone
        has_full_follower = has_followers and bool(driver.consensus.members_with_full_disks - {driver.consensus.node_id})

        # Deleted keys leave no garbage in this node's log, but a full follower may be able to shrink its KV export.
        contents = self._contents() if has_full_follower else None
        has_changed = has_full_follower and contents != self._seen_contents
        self._seen_contents = contents
        self._rounds_since_deletion = 0 if had_new_garbage or has_changed else self._rounds_since_deletion + 1

        rounds = self._rounds_since_deletion
        is_power_of_two = rounds.bit_count() == 1
        is_due = rounds < _ROUNDS_AFTER_DELETION or (has_full_follower and is_power_of_two)
        if is_due and was_idle and has_followers:
            await self.append()
