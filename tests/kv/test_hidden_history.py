"""After an erasure, a watch continues exactly if it has missed no change in its namespace, and never sees a hidden one."""

import random

import pytest

from ayder.kv import hidden_history
from ayder.kv.commands import namespace_prefix
from ayder.kv.state_machine import KvStateMachine
from ayder.model.errors import AyderError, ErrorCode
from ayder.storage.memory.kv import MemoryKv
from tests.kv.log import KvLog, delete, put

NAMESPACES = ("a", "ab", "b", "c", "d")


def watched(store, namespace, since):
    """Return the revisions that a watch gets, or ``None`` if it ends."""
    try:
        changes, reached = store.changes_since(since, namespace_prefix(namespace), 1000, 1 << 20)
    except AyderError as error:
        if error.code is not ErrorCode.REVISION_COMPACTED:
            raise
        return None
    assert reached == store.revision
    return [change.revision for change in changes]


@pytest.mark.parametrize("limit", [None, "few namespaces", "snapshots"])
def test_against_a_list_of_all_changes(limit, monkeypatch):
    """A store that does not remember everything may end more watches, but never fewer."""
    if limit == "few namespaces":
        monkeypatch.setattr(hidden_history, "_MAX_NAMESPACES", 3)
    chance = random.Random(1)
    log = KvLog(KvStateMachine(MemoryKv()))
    store = log.store
    changed = []
    hidden_until = skips = 0
    for _ in range(60):
        namespace = chance.choice(NAMESPACES)
        log.one(chance.choice([put, put, delete])(b"k", namespace=namespace))
        changed += [namespace] * (store.revision - len(changed))
        if limit == "snapshots" and chance.random() < 0.1:
            store.flush()
            store.begin(store.backend)
            store.hide_history()  # as after any snapshot with erased keys
            hidden_until = store.revision
        elif chance.random() < 0.25:
            store.hide_history()
            hidden_until = store.revision

        for namespace in NAMESPACES:
            for since in range(max(0, store.revision - 12), store.revision + 1):
                due = [revision for revision in range(since + 1, store.revision + 1) if changed[revision - 1] == namespace]
                expected = None if due and due[0] <= hidden_until else due
                found = watched(store, namespace, since)
                may_end = limit is not None and since < hidden_until
                assert found == expected or (found is None and may_end)
                skips += found is not None and since < hidden_until
    assert skips > 0
