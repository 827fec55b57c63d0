"""If log time would decrease, the follower's log differs from the leader's even though their terms match."""

from __future__ import annotations

from ayder.model.entries import EntryKind, HardState, LogEntry, LogIndex, Term
from ayder.raft.raft_log import RaftLog


class _Empty:
    first_index = last_index = 0
    hard_state = HardState()

    def term_at(self, index: LogIndex) -> Term:
        if index:
            raise LookupError(index)
        return 0


def entry(index: int, log_time_ms: int, term: int = 1) -> LogEntry:
    return LogEntry(index, term, EntryKind.BLOCK, log_time_ms, b"")


def test_an_entry_older_than_its_predecessor_reveals_a_fork() -> None:
    log = RaftLog(_Empty(), None, 1 << 20)
    assert log.forked_before(0, [entry(1, 5)]) is None
    log.append([entry(1, 10), entry(2, 20), entry(3, 30)])
    assert log.forked_before(3, [entry(4, 30)]) is None and log.forked_before(3, []) is None
    assert log.forked_before(3, [entry(4, 29)]) == 3
    assert log.forked_before(2, [entry(3, 25, 2)]) is None, "the last entry may still be replaced"
    log.truncate(3)
    assert log.forked_before(2, [entry(3, 25, 2)]) is None and log.forked_before(2, [entry(3, 19, 2)]) == 2
