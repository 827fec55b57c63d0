"""The conformance tests for the log store of a cluster member. Raft is safe only if a member knows when it has lost data."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ayder.storage.interface import CorruptLog, GrowingLogStore, MemberLogStore, RevocableLogStore
from ayder.storage.testing.model import check_entries, fill
from ayder.storage.testing.opening import LogStoreFixtures, Opener, kill, skip_unless


class MemberTests(LogStoreFixtures):
    @pytest.fixture
    def member(self, open_store: Opener) -> Any:
        """The store of a member that has started for the first time, with incarnation 10."""
        store = open_store(incarnation=10)
        skip_unless(store, MemberLogStore)
        if not store.survives_restart:
            pytest.skip("the store does not survive a restart")
        return store

    def test_a_member_with_a_new_log_is_damaged_until_it_is_repaired(
        self, member: Any, open_store: Opener, data_directory: Path
    ) -> None:
        assert (member.damaged, member.incarnation, member.had_log) == (True, 10, False)
        entries = fill(member, 3)
        kill(member, data_directory)

        member = open_store(incarnation=20)
        assert (member.damaged, member.incarnation) == (True, 10)
        member.mark_repaired()
        assert not member.damaged
        kill(member, data_directory)

        member = open_store(incarnation=30)
        assert (member.damaged, member.incarnation) == (False, 10)
        check_entries(member, entries)

    def test_a_member_remembers_its_founders(self, member: Any, open_store: Opener, data_directory: Path) -> None:
        assert member.founders == ""
        member.record_founders("a,b,n")
        assert member.founders == "a,b,n"
        kill(member, data_directory)
        assert open_store(incarnation=20).founders == "a,b,n"

    @pytest.mark.parametrize("other", [{"cluster_id": "f" * 32}, {"node_id": "other"}], ids=["cluster", "node"])
    def test_a_member_refuses_the_log_of_another(self, member: Any, open_store: Opener, other: dict[str, str]) -> None:
        entries = fill(member, 3)
        member.close()
        with pytest.raises(CorruptLog):
            open_store(incarnation=20, **other)
        check_entries(open_store(incarnation=30), entries)

    @pytest.mark.parametrize("way", ["start_over", "start_over_next"])
    def test_a_member_that_starts_over_knows_that_it_lost_its_log(self, member: Any, open_store: Opener, way: str) -> None:
        fill(member, 20)
        member.mark_repaired()
        if way == "start_over_next":
            assert member.start_over_next("the keys are lost")
        member.close()

        member = open_store(incarnation=20, start_over=way == "start_over")
        assert (member.last_index, member.damaged, member.incarnation, member.had_log) == (0, True, 20, True)
        entries = fill(member, 3, term=2)
        member.mark_repaired()
        member.close()

        member = open_store(incarnation=30)
        assert (member.damaged, member.had_log) == (False, False)
        check_entries(member, entries)

    def test_a_member_that_is_marked_as_damaged_keeps_its_log(self, member: Any, open_store: Opener) -> None:
        skip_unless(member, RevocableLogStore)
        entries = fill(member, 3)
        member.mark_repaired()
        member.mark_damaged(15)
        member.close()
        member = open_store(incarnation=20)
        assert (member.damaged, member.incarnation) == (True, 15)
        check_entries(member, entries)

    def test_a_member_keeps_the_id_of_the_cluster_that_it_joined(self, member: Any, open_store: Opener) -> None:
        skip_unless(member, GrowingLogStore)
        member.join_cluster("f" * 32)
        member.close()
        assert open_store(incarnation=20).cluster_id == "f" * 32
