"""Appends no-op entries for followers with full disks, which may get no other entries because clients' writes are rejected.

A follower frees space only after new checkpoints, and each of those needs a new entry. The leader cannot tell from its own log
when they are needed: it may have space itself, or be unable to free any. So it appends entries in two cases:

* For a while after keys or records were deleted, if any follower is full and nothing else is written.
* At doubling intervals, while only the followers' disks keep writes rejected. Before 0.12.0, a follower reports free space only
  after a write.

Both cases are limited, so that the entries cannot use up a follower's reserve.
"""

from __future__ import annotations

from typing import Final

import attrs

from ayder.broker.cleaning.eligibility import Eligibility
from ayder.broker.cleaning.sealing import Sealer
from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.disk_admission import DiskAdmission
from ayder.raft.driver import Driver

_ENTRIES_AFTER_DELETION: Final = 60


@attrs.define(eq=False, repr=False)
class FullFollowers:
    _driver: Driver
    _state: StateMachine
    _admission: DiskAdmission
    _sealer: Sealer
    _eligibility: Eligibility
    _contents: object = None
    """The size of the keys and the log start offsets in the last round, if a follower was full."""
    _entries_left: int = 0
    _rounds_waited: int = 0
    """For how many rounds this leader has waited for its followers to have space."""

    async def prompt(self, *, is_idle: bool) -> None:
        """Append an entry if one is due. The log cleaner calls this in each round of its collect loop."""
        self._note_deletions()
        is_waiting = self._driver.ready and self._admission.full_followers and not self._driver.refuse_until_ns
        self._rounds_waited = self._rounds_waited + 1 if is_waiting else 0

        if self._entries_left and is_idle:
            self._entries_left -= 1
            await self._sealer.append_entry()
        elif self._rounds_waited.bit_count() == 1:
            await self._sealer.append_entry()

    def _note_deletions(self) -> None:
        consensus = self._driver.consensus
        has_full_follower = self._driver.ready and consensus.members_with_full_disks - {consensus.node_id}
        if not has_full_follower:
            self._contents = None
            self._entries_left = 0
            return
        contents = (self._state.kv.live_bytes, self._eligibility.log_starts())
        if contents != self._contents:  # a new leader assumes that it has missed a deletion
            self._contents = contents
            self._entries_left = _ENTRIES_AFTER_DELETION
