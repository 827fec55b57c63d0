"""A subclass of the built-in log store is asked to skip records only if it overrides that."""

import sys

from ayder.storage.aof import AofLogStore
from ayder.storage.capabilities import skips_by_key
from tests.support.lives import node_on_disk


async def test_the_built_in_store_is_asked_to_skip_records_only_if_a_subclass_overrides_that(tmp_path, monkeypatch):
    async with node_on_disk(tmp_path) as client:
        store = client.node.broker.store
        assert not skips_by_key(store)
        inherited = store.next_candidates
        assert inherited(1 << 16, 5, b"key").offsets == range(5, sys.maxsize)
        monkeypatch.setattr(AofLogStore, "next_candidates", lambda _, *arguments: inherited(*arguments))
        assert skips_by_key(store)
