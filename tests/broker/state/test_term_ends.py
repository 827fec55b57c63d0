"""The state's table of terms, from which a leader confirms entries that it has compacted (R-19)."""

import random

import pytest

from ayder.broker.state import machine
from ayder.broker.state.machine import StateMachine
from ayder.model.commands import LEVEL_8, LEVEL_9
from ayder.model.entries import EntryKind, LogEntry, Placement
from tests.broker.model import Sink
from tests.support.memory_kv import memory_kv


def new_state(level=0):
    state = StateMachine(Sink(), memory_kv())
    state.level = level
    return state


def apply(state, *terms):
    for term in terms:
        state.apply(LogEntry(state.applied_index + 1, term, EntryKind.NOOP, 0, b""), Placement(1, 0))


@pytest.mark.parametrize("seed", range(10))
def test_the_table_has_the_last_entry_of_the_latest_terms_through_restarts_and_snapshots(seed, monkeypatch):
    monkeypatch.setattr(machine, "_MAX_TERM_ENDS", 5)
    rng = random.Random(seed)
    terms = sorted(rng.choices(range(1, 12), k=rng.randrange(2, 30)))
    state = new_state()
    apply(state, terms[0])
    state.level = LEVEL_9
    for term in terms[1:]:
        restarted = new_state()
        restarted.restore(state.capture())
        state = new_state()
        state.become(restarted)
        apply(state, term)

    last_indexes = {term: index for index, term in enumerate(terms, 1)}
    assert list(state.applied_terms()) == list(last_indexes.items())[-6:]


def test_below_level_9_a_checkpoint_has_no_table():
    """Releases before level 9 keep none, and equal states must give equal bytes."""
    state = new_state(LEVEL_8)
    apply(state, 1, 1, 2, 4)
    assert b"term_ends" not in state.capture()
    assert state.applied_terms() == ((4, 4),)


def test_the_table_matches_its_golden_bytes():
    state = new_state(LEVEL_8)
    apply(state, 1, 2, 2)
    state.level = LEVEL_9
    apply(state, 4, 300)
    assert state.capture().endswith(b"\x81\xa9term_ends\x92\x92\x02\x03\x92\x04\x04")
