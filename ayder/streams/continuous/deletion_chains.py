"""Refuses the chains in which a query or pipeline by record key would keep deleted rows.

Only a query or pipeline by record key passes tombstones on. Any other filter or pipeline is *plain*, unless it has
``skip_tombstones``, by which its author accepts the loss. Nothing by record key may read a plain output. Whichever end of such a
chain is created second is refused, and chains that exist keep running.
"""

from __future__ import annotations

from ayder.broker.state.machine import StateMachine
from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError, ErrorCode
from ayder.streams.continuous.outputs import specs_of_queries
from ayder.streams.continuous.pipelines import Pipeline, Tombstones, marks, pipelines_into, stored_mark
from ayder.streams.continuous.spec import StreamJoin, StreamQuery


def require_sound_query(state: StateMachine, spec: StreamQuery | StreamJoin) -> None:
    """Raise ``AyderError`` (invalid_request) if a new query would be either end of such a chain. Raises ``KvDamaged``."""
    if isinstance(spec, StreamQuery) and spec.into.by_record_key:
        _require_no_plain_writer(state, spec.source.topic)
    elif (output := _plain_output(spec)) is not None:
        _require_no_reader_by_record_key(state, output)


def require_sound_pipeline(state: StateMachine, pipeline: Pipeline) -> None:
    """Like ``require_sound_query``, for a pipeline whose mark is about to be stored."""
    source = state.catalogue.by_id.get(pipeline.source_id)
    output = state.catalogue.by_id.get(pipeline.output_id)
    if source is None or output is None or _has_run_before(state, pipeline, output):
        return
    if pipeline.tombstones is Tombstones.PASSED:
        _require_no_plain_writer(state, source.name)
    elif pipeline.tombstones is Tombstones.LOST:
        _require_no_reader_by_record_key(state, output.name)


def _has_run_before(state: StateMachine, pipeline: Pipeline, output: Topic) -> bool:
    """Return whether a pipeline may have run like this. One that last ran before 0.15.0 has no stored description."""
    if not pipeline.exists(state):
        return False
    if (mark := stored_mark(state, pipeline)) is not None:
        return mark.tombstones in (pipeline.tombstones, Tombstones.UNKNOWN)
    return any(partition.next_offset for partition in output.partitions)


def _plain_output(spec: StreamQuery | StreamJoin) -> str | None:
    if isinstance(spec, StreamJoin) or spec.is_grouped or spec.into.by_record_key or spec.skip_tombstones:
        return None
    return spec.into.topic


def _require_no_plain_writer(state: StateMachine, name: str) -> None:
    topic = state.catalogue.by_name.get(name)
    pipelines = [] if topic is None else pipelines_into(state, topic.topic_id)
    has_plain_pipeline = any(pipeline.tombstones is Tombstones.LOST for pipeline in pipelines)
    if has_plain_pipeline or name in map(_plain_output, specs_of_queries(state)):
        raise _refusal(name)


def _require_no_reader_by_record_key(state: StateMachine, name: str) -> None:
    for spec in specs_of_queries(state):
        if isinstance(spec, StreamQuery) and spec.into.by_record_key and spec.source.topic == name:
            raise _refusal(name)
    if (topic := state.catalogue.by_name.get(name)) is None:
        return
    for pipeline in marks(state):
        if pipeline.source_id == topic.topic_id and pipeline.tombstones is Tombstones.PASSED and pipeline.exists(state):
            raise _refusal(name)


def _refusal(topic: str) -> AyderError:
    message = (
        f"a query or pipeline by record key that reads {topic!r} would keep deleted rows, because a filter or pipeline passes "
        "no tombstones on to that topic; give that one by_record_key (--by-record-key), or skip_tombstones (--skip-tombstones) "
        "to accept this"
    )
    return AyderError(ErrorCode.INVALID_REQUEST, message, topic=topic)
