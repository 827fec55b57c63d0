"""A pytest plug-in that fails any test in which an in-process node proposes a command below its feature level.

A member that runs an older release would stop at such a command.
"""

import pytest

from ayder.broker.writing.proposals import Proposals
from ayder.model.commands import LEVEL_OF_TAG, NEWEST_LEVEL, QUEUE_OPS, RaiseLevel, SetIdempotencyPolicy, decode_block
from ayder.model.queue_ops import LEVEL_OF_KIND, decode_ops
from ayder.raft.driver import Driver

premature = []
"""A description of each command that was proposed too early in the current test."""
_proposed = Proposals.proposed


def _check_and_record(proposals, entry):
    if proposals._state.level < NEWEST_LEVEL and isinstance(proposals.driver, Driver):
        # An earlier entry may raise the level without being applied yet. It is certain to come first only in the same term.
        raised_in_term = vars(proposals).setdefault("raised_in_term", {})
        commands = list(decode_block(entry.payload))
        raised = [command.level for *_, command in commands if isinstance(command, RaiseLevel)]
        # This command raises the level itself, because release 0.2.0 would not stop at ``RaiseLevel``.
        raised += [LEVEL_OF_TAG[tag] for tag, *_, command in commands if isinstance(command, SetIdempotencyPolicy)]
        level = raised_in_term[entry.term] = max(proposals._state.level, raised_in_term.get(entry.term, 0), *raised)
        for tag, start, length, command in commands:
            needs = [(command or f"tag {tag}", LEVEL_OF_TAG[tag])]
            if tag == QUEUE_OPS:
                needs += [(op, LEVEL_OF_KIND[op.kind]) for op in decode_ops(entry.payload, start, length)]
            premature.extend(f"{what} needs feature level {needed}, not {level}" for what, needed in needs if needed > level)
    _proposed(proposals, entry)


Proposals.proposed = _check_and_record


@pytest.fixture(autouse=True)
def no_command_below_its_level():
    yield
    found = premature.copy()
    premature.clear()
    assert not found
