"""Hides erased records from readers while this node's files may still contain them.

An erasure (``model/erasure.py``) is identified by the log index of its command. Each node rewrites its files without the erased
data. This module tracks how far the node has got, builds the *mask* that filters reads from disk meanwhile, and evicts erased
records from caches. Erasures hold salted digests of keys, never the keys.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import msgspec

from ayder.model.entries import LogIndex
from ayder.model.erasure import Erasure, Mask, deleted_keys
from ayder.model.owners import digest_of


class ErasedRecords:
    """Tracks which erasures this node has finished, and provides the mask that hides the data of the others from readers.

    ``known`` returns the erasures in the replicated state. ``hide_history`` hides the KV store's past changes from watchers.
    """

    def __init__(self, known: Callable[[], tuple[Erasure, ...]], hide_history: Callable[[], None]) -> None:
        self._known = known
        self.histories = [hide_history]
        """Callbacks that hide the change history from KV watchers after KV keys are erased."""
        self._masked: tuple[Erasure, ...] | None = None
        """The erasures from which the current mask was built."""
        self._mask = Mask()
        self._indexed: tuple[Erasure, ...] = ()
        """The erasures from which ``_kv_digests`` was built."""
        self._kv_digests: dict[bytes, set[bytes]] = {}
        """The digests of the erased KV keys, by salt."""
        self.done_index: LogIndex = 0
        """No file on this node contains data from erasures up to this log index."""
        self._is_rechecking = False
        self.has_partial_snapshot = False
        """Whether this node may hold files of a snapshot that it has not installed."""
        self.snapshot_done_index: LogIndex = 0
        """The newest erasure that every other node had completed before those files were sent."""
        self.replacements = 0
        """How many times this node's files have been replaced, for example by a snapshot."""
        self.kv_rewritten_for: LogIndex = 0
        """Log index of the newest erasure for which the KV store's files were rewritten."""
        self.kv_export_index: LogIndex = 0
        """Log index of the KV export file that was written when the KV store's files were last rewritten for an erasure."""
        self.holders: list[Callable[[Collection[int]], None]] = []
        """One callback for each cache that holds records. It evicts the records of the partitions whose ids it is given."""
        self.leftovers: list[Callable[[], bool]] = []
        """Callbacks that free the memory of obsolete cache entries a little at a time, and return whether any is left to free.

        The eraser calls them periodically, and before it reports an erasure as complete.
        """

    @property
    def mask(self) -> Mask:
        """The filter for reads from disk. The same object is returned until the set of pending erasures changes."""
        known = self._known()
        if known is not self._masked:
            erasures = [erasure for erasure in known if erasure.index > self.done_index]
            erasures += [msgspec.structs.replace(erasure, deleted=False) for erasure in self.unconfirmed]
            self._mask = Mask(erasures)
            self._masked = known
        return self._mask

    @property
    def unconfirmed(self) -> list[Erasure]:
        """The erasures that were complete before the node started, until the log has been searched for their data again."""
        return [erasure for erasure in self._known() if erasure.index <= self.done_index] if self._is_rechecking else []

    def resume(self, done_index: LogIndex) -> None:
        """Continue from the saved progress. An older copy of a segment may have been put back, so records stay hidden."""
        self._is_rechecking = True
        self.reach(done_index)

    def confirm(self) -> None:
        """Stop hiding the records of completed erasures."""
        self._is_rechecking = False
        self._masked = None

    def includes_kv_key(self, stored: bytes) -> bool:
        """Return whether any known erasure, complete or not, names this stored KV key."""
        known = self._known()
        if known is not self._indexed:
            self._indexed = known
            self._kv_digests = {}
            for erasure in known:
                if erasure.deleted:
                    self._kv_digests.setdefault(erasure.salt, set()).update(deleted_keys(erasure.digests))
        return any(digest_of(salt, stored) in digests for salt, digests in self._kv_digests.items())

    @property
    def clean_index(self) -> LogIndex:
        """``done_index`` as reported to other nodes. It excludes erasures whose data a partial snapshot may hold."""
        return min(self.done_index, self.snapshot_done_index) if self.has_partial_snapshot else self.done_index

    def expect_snapshot(self) -> None:
        """Note that a snapshot transfer is about to write files."""
        self.has_partial_snapshot = True

    def forget(self, erasures: Sequence[Erasure]) -> None:
        """Start hiding the data of these erasures by evicting it from caches and from the KV history."""
        # A completed erasure is applied again only if the log was truncated or replaced, so the files must be checked again.
        if erasures and erasures[0].index <= self.done_index:
            self.reach(0)
        self.evict({uid for erasure in erasures for uid in erasure.all_ends})
        if any(erasure.deleted for erasure in erasures):
            self.hide_history()

    def evict(self, uids: Collection[int]) -> None:
        """Evict the records of these partitions from all caches."""
        if uids:
            for forget in self.holders:
                forget(uids)

    def reach(self, index: LogIndex) -> None:
        """Record that this node's files are clean of erasures up to ``index``. Pass 0 after the files were replaced."""
        self.done_index = index
        self._masked = None
        if not index:
            self.replacements += 1
            self.kv_rewritten_for = self.kv_export_index = 0
        if self.mask.deleted:
            self.hide_history()

    def hide_history(self) -> None:
        """Hide all KV store changes so far from watchers."""
        for hide in self.histories:
            hide()
