"""Finds the records that were deleted before a continuous query read them, and skips them on request.

If retention deletes such records, the query fails, so that the loss is noticed. A user can then resume it with ``--skip-lost``.

A query (``Stream``) commits its progress in numbered *steps*, and the log accepts only the step with the next number. A *skip* is
a step that only advances the query's offsets, so it can be written from outside the task that runs the query. If that task
commits a step first, the skip is rejected and is tried again.
"""

from __future__ import annotations

from typing import Final

from ayder.broker.state.machine import StateMachine
from ayder.broker.state.streams import Stream, StreamChanged
from ayder.broker.writing.proposer import Proposer
from ayder.model.commands import SetStreamState, StreamStep
from ayder.model.errors import AyderError, ErrorCode, Outcome
from ayder.model.fence import RUNNING
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.plan import Input, stored_inputs

SKIP_LOST: Final = "records that retention took are skipped"
"""The ``reason`` in the command that resumes a query with ``--skip-lost``. While a query has it, lost records do not fail it.

With this reason alone, the query's task passes over lost records only in memory, until it next commits a step. A pause before
then would clear the reason, and the same records would fail the query after a plain resume. A skip stores the offsets at once.

The text is stored and compared: never reword it.
"""
SKIP_LOST_ADVICE: Final = "to continue without them, resume the query with --skip-lost (skip_lost=1)"
_MAX_ATTEMPTS: Final = 10


def _inputs_with_lost_records(state: StateMachine, stream: Stream) -> list[Input]:
    try:
        inputs = stored_inputs(state, stream)
    except (AyderError, SpecRefused):
        return []  # the query's task reports this
    return [input_ for input_ in inputs if input_.next_offset < input_.partition.log_start_offset]


def count_lost(state: StateMachine, stream: Stream) -> int:
    """Return the number of deleted records that the query has neither read nor skipped."""
    return sum(input_.partition.log_start_offset - input_.next_offset for input_ in _inputs_with_lost_records(state, stream))


async def resume_skipping_lost(state: StateMachine, proposer: Proposer, resume: SetStreamState) -> StreamChanged:
    """Apply the command ``resume``, and move its query past any deleted records that it has not read.

    These are two commands, so the first can succeed alone. The ``AyderError`` then says that the outcome is unknown, because any
    other error would tell the client that nothing has changed.
    """
    resumed = proposer.propose(resume)  # queues the command at once, without waiting for its result
    try:
        # No other task runs before ``_skip`` queues its step, so that step directly follows ``resume`` in the log. A pause or
        # another step between the two would cause the skip to be rejected.
        has_skipped = await _skip(state, proposer, resume.name)
    except AyderError:
        has_skipped = False  # it is retried below, if ``resume`` itself has succeeded
    result, _ = await resumed.result()
    assert isinstance(result, StreamChanged), result

    # The query has been resumed. Retry until the skip is stored or nothing is left to skip. Give up if the query stops again,
    # if an attempt raises an error, or if all the attempts are rejected.
    for _ in range(_MAX_ATTEMPTS):
        stream = state.streams.by_name.get(resume.name)
        if has_skipped or stream is None:  # a deleted query has nothing to skip
            return result
        if stream.state != RUNNING and count_lost(state, stream):  # it has stopped again, so a skip would be rejected
            raise _resumed_without_skip()
        try:
            has_skipped = await _skip(state, proposer, resume.name)
        except AyderError as error:
            if error.code.outcome is Outcome.UNKNOWN:  # this error does not claim that nothing has changed
                raise
            raise _resumed_without_skip() from None
    if not has_skipped:
        raise _resumed_without_skip()
    return result


def _resumed_without_skip() -> AyderError:
    """Return the error, with an unknown outcome, for a query that was resumed but may not have skipped its lost records."""
    return AyderError(
        ErrorCode.COMMIT_TIMEOUT,
        "the query was resumed, but its skip over lost records may not be stored; send the request again",
    )


async def _skip(state: StateMachine, proposer: Proposer, name: str) -> bool:
    """Move a query past the records that retention deleted unread. Return false if the log rejected that update."""
    stream = state.streams.by_name.get(name)
    if stream is None:
        return True
    inputs = _inputs_with_lost_records(state, stream)
    if not inputs:
        return True
    offsets = {input_.offset_key: input_.partition.log_start_offset for input_ in inputs}
    # ``guarded`` is the number of commands that take effect together with the step, such as its output. A skip has none.
    step = StreamStep(name, stream.incarnation, stream.seq + 1, offsets, stream.metadata, guarded=0)
    return await proposer.step(step, [])
