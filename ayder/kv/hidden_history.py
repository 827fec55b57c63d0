"""Hides the history of KV changes after an erasure, without ending the watches that it does not concern.

An erasure hides every change so far, because any of them may contain an erased key. A watch that resumes before that point
would miss changes, so it gets revision_compacted. But a watch covers one namespace, and misses nothing if none of the hidden
changes after its revision was in that namespace. To tell, it is enough to know the last hidden change of each namespace::

    revision    1       2       3       4
    namespace   flags   users   users   flags       hidden up to 3

A watch of ``flags`` after revision 1 skips to 3, and then gets change 4. One of ``users`` continues only after revision 3.

This is kept in memory, for a limited number of namespaces. If it does not reach back to a watch's revision, the watch ends.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ayder.kv.commands import NAMESPACE_PREFIX
from ayder.storage.kv_items import EntryChanges

_MAX_NAMESPACES: Final = 10_000


class HiddenHistory:
    """Knows up to which revision the history is hidden, and when each namespace last changed before that."""

    def __init__(self) -> None:
        self.until = 0
        """The last hidden revision."""
        self.begin(revision=0)

    def begin(self, revision: int) -> None:
        """Start again with a store whose changes up to ``revision`` are unknown. What is hidden stays hidden."""
        self._last_change: dict[bytes, int] = {}
        """The revision of each namespace's last change, by namespace prefix."""
        self._unknown_until = revision
        """A namespace that is not in ``_last_change`` has not changed after this revision."""
        self._last_hidden_change: Mapping[bytes, int] = {}
        self._hidden_unknown_until = self.until
        """These two are copies of the previous two, made when the history was hidden."""

    def note(self, entry_changes: EntryChanges) -> None:
        last_change = self._last_change
        for revision, (_kind, key, _item) in enumerate(entry_changes.changes, entry_changes.first_revision):
            last_change[_namespace_of(key)] = revision
        if len(last_change) > _MAX_NAMESPACES:
            self._forget_older_half()

    def _forget_older_half(self) -> None:
        revisions = sorted(self._last_change.values())
        median = revisions[len(revisions) // 2]
        self._last_change = {namespace: last for namespace, last in self._last_change.items() if last > median}
        self._unknown_until = median

    def hide(self, revision: int) -> None:
        """Hide the changes up to the store's current ``revision``."""
        self.until = revision
        self._last_hidden_change = self._last_change.copy()
        self._hidden_unknown_until = self._unknown_until

    def skip(self, revision: int, prefix: bytes) -> int:
        """Return the last hidden revision if a watch of the stored ``prefix`` may skip to it from ``revision``, or else that."""
        if revision >= self.until:
            return revision
        last_change = self._last_hidden_change.get(_namespace_of(prefix), self._hidden_unknown_until)
        return self.until if last_change <= revision else revision


def _namespace_of(stored: bytes) -> bytes:
    match = NAMESPACE_PREFIX.match(stored)
    return match[0] if match else b""
