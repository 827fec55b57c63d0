"""Backends with one mistake each. ``test_broken_backends.py`` runs the conformance tests on them, in another process."""

from contextlib import contextmanager

from ayder.storage.interface import ComputedView
from ayder.storage.testing import KvBackendTests, LogStoreTests
from tests.storage.sqlite_example import SqliteKv, SqliteLogStore


class SavesVoteOnClose(SqliteLogStore):
    unsaved = None

    def append(self, entries, hard_state):
        placements = super().append(entries, None)
        self.unsaved = hard_state or self.unsaved
        self.hard_state = self.unsaved or self.hard_state
        return placements

    def close(self):
        if self.unsaved:
            super().append([], self.unsaved)
        self.unsaved = None
        super().close()


class KeepsConflictingEntries(SqliteLogStore):
    def append(self, entries, hard_state):
        return super().append([entry for entry in entries if entry.index > self.last_index], hard_state)


class VotesAfterLosingItsLog(SqliteLogStore):
    def _recover(self, *arguments):
        super()._recover(*arguments)
        self.damaged = self.damaged and not self.had_log


class LeavesErasedPages(SqliteLogStore):
    def _overwrite_old_pages(self):
        pass


class ErasesOnlyIndexedRecords(SqliteLogStore):
    def holds_erased(self, segment_id, mask):
        return bool(self._sealed_runs(segment_id)) and super().holds_erased(segment_id, mask)


class CommitsItemsFirst(SqliteKv):
    def write(self, batch):
        super().write(batch._replace(history=(), stats=self.stats))
        super().write(batch)


class ViewsLaterWrites(SqliteKv):
    @contextmanager
    def view(self):
        yield ComputedView(self.stats, lambda: iter(self.scan(b"", None, 1000)), lambda: iter(self.read_history(0, 1 << 20)))


class KeepsObsoleteExpiries(SqliteKv):
    def write(self, batch):
        super().write(batch._replace(obsolete_expiries=()))


CAUGHT_BY = {
    SavesVoteOnClose: "test_appended_entries_and_votes_survive_a_kill",
    KeepsConflictingEntries: "test_a_suffix_is_replaced_again_and_again",
    VotesAfterLosingItsLog: "test_a_member_that_starts_over_knows_that_it_lost_its_log[start_over]",
    LeavesErasedPages: "test_erased_records_keep_only_their_offsets",
    ErasesOnlyIndexedRecords: "test_data_outside_the_offset_index_is_erased[a KV command]",
    CommitsItemsFirst: "test_a_batch_that_fails_halfway_changes_nothing",
    ViewsLaterWrites: "test_a_view_is_isolated_from_later_writes",
    KeepsObsoleteExpiries: "test_the_expiry_index_is_ordered_by_time",
}

for broken in CAUGHT_BY:
    tests = KvBackendTests if issubclass(broken, SqliteKv) else LogStoreTests
    name = f"Test{broken.__name__}"
    globals()[name] = type(name, (tests,), {"store_class": broken, "backend_class": broken})
