"""Mutation tests: the serial model in ``test_transactions.py`` detects each deliberate bug in transactions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

import ayder.broker.writing.transactions as transactions
import ayder.kv.state_machine as keys
from ayder.broker.writing.proposals import Proposals
from ayder.broker.writing.transaction_operations import Append, Commit, KeyChange, Settle, TransactionView
from ayder.broker.writing.transactions import Transaction
from ayder.model.commands import KV_TRANSACTION
from tests.broker.serial_transactions import Serial
from tests.support.drawn import drawn
from tests.support.soak import in_soak

_take_block = Proposals.take_block
_commands = Transaction.commands


def _evaluated_too_early(self: Proposals) -> bytes | None:
    """Evaluate against a state other than the one to which the transaction will be applied."""
    consensus = self.driver.consensus
    last_index = consensus.last_index
    consensus.last_index = self._state.applied_index  # type: ignore[misc]
    try:
        return _take_block(self)
    finally:
        consensus.last_index = last_index  # type: ignore[misc]


def _refused_and_done(self: Transaction, outcome: Any, erasures: Any) -> list[tuple[int, bytes]]:
    """Append the records of a rejected transaction anyway."""
    commands = _commands(self, outcome, erasures)
    return commands if len(commands) > 1 else commands + [(transactions.RUN, run) for _, _, run in self.runs]


def _end_of_the_applied(self: TransactionView, uid: int) -> int:
    """Ignore the records that earlier transactions in the block append."""
    partition = self.state.catalogue.partition(uid)
    assert partition is not None
    return partition.next_offset


MUTANTS: dict[str, tuple[Any, str, Any]] = {
    "evaluated before the log is applied": (Proposals, "take_block", _evaluated_too_early),
    "transactions of a block do not see each other": (Transaction, "must_wait", lambda *_: False),
    "earlier appends in the block are ignored": (TransactionView, "end", _end_of_the_applied),
    "a refused transaction leaves its records": (Transaction, "commands", _refused_and_done),
    "no condition on offsets": (Append, "evaluate", lambda *_: None),
    "no condition on keys": (KeyChange, "evaluate", lambda *_: None),
    "no condition on commits": (Commit, "evaluate", lambda *_: None),
    "no condition on receipts": (Settle, "evaluate", lambda *_: None),
    "a retry is a new transaction": (transactions, "first_outcome", lambda *_: None),
    "the KV store skips transactions when it catches up": (keys, "KV_TAGS", keys.KV_TAGS - {KV_TRANSACTION}),
}


@pytest.mark.slow
@pytest.mark.parametrize("mutant", [in_soak(name) if "catches up" in name else name for name in MUTANTS])
@pytest.mark.extra
def test_every_mutant_is_detected(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, name, mistake = MUTANTS[mutant]
    monkeypatch.setattr(owner, name, mistake)
    search: Callable[[Any], Any] = drawn(4000, phases=(Phase.generate,), stateful_step_count=40)  # stops at the first failure
    assert isinstance(search, settings)
    with pytest.raises((AssertionError, BaseExceptionGroup)):
        run_state_machine_as_test(Serial, settings=search)
