"""Backends with one mistake each. ``test_broken_backends.py`` runs the conformance tests on them, in another process."""

from contextlib import contextmanager

from ayder.storage.interface import ComputedView
from ayder.storage.testing import KvBackendTests, LogStoreTests
from tests.storage.sqlite_example import EXAMPLE, SqliteKv, SqliteLogStore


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

KV_MISTAKES = {
    "OneExpiryPerMillisecond": ("PRIMARY KEY (time_ms, version)", "PRIMARY KEY (time_ms)"),
    "RemovesExpiriesByTime": ("AND version = ?", "AND ? > 0"),
    "IgnoresTheVersionOfTheStart": ("start.version, until_ms", "0, until_ms"),
    "UnsortedView": ('FROM items ORDER BY key")', 'FROM items")'),
    "ViewOfOnePage": ('FROM items ORDER BY key")', 'FROM items ORDER BY key LIMIT 1000")'),
    "ShortScans": ("(first, stop, limit)", "(first, stop, min(limit, 1000))"),
    "StatsOfFirstBatch": ('db.execute("DELETE FROM stats")', "pass"),
    "HistoryStartsAtOne": ("first or self.stats.revision + 1", "first or 1"),
    "WrongHistorySizeAfterReopening": ("sum(length(record))", "max(length(record))"),
}
for name, (right, wrong) in KV_MISTAKES.items():
    module = {"__name__": __name__}
    exec((EXAMPLE / "ayder_sqlite/kv.py").read_text().replace(right, wrong), module)
    CAUGHT_BY[type(name, (module["SqliteKv"],), {})] = "test_random_batches_match_a_model_across_reopenings[0]"

for broken in CAUGHT_BY:
    tests = LogStoreTests if issubclass(broken, SqliteLogStore) else KvBackendTests
    name = f"Test{broken.__name__}"
    globals()[name] = type(name, (tests,), {"store_class": broken, "backend_class": broken})
