"""Which topics continuous queries write from which others, and the keys that their records have there. For erasures.

Owns: the way from a record's key to that of a row. Must not know: HTTP, how records are erased.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from ayder.broker.state.machine import StateMachine
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, sources_of
from ayder.streams.continuous.steps import MAX_RECORD_KEY_BYTES, within
from ayder.streams.field_names import field_names

__all__ = ["keys_of_rows", "output_topics"]


def output_topics(state: StateMachine) -> Iterator[tuple[int, str]]:
    """The id of each topic that a continuous query reads, with the name of the topic that it writes."""
    for spec, topic_ids in _definitions(state):
        if spec.into.topic is not None:
            yield from ((topic_id, spec.into.topic) for topic_id in topic_ids)


def keys_of_rows(state: StateMachine, topic_ids: Collection[int], keys: Sequence[bytes]) -> list[bytes]:
    """The keys that rows have in the output topics where a query over these topics groups by one field that holds such a key.

    The rows of joins have the key itself. Those of groups by several fields are not found so.
    """
    names = set()
    erased = set(topic_ids)
    for spec, inputs in _definitions(state):
        if inputs & erased and isinstance(spec, StreamQuery) and len(spec.aggregate.group_by) == 1:
            names.add(field_names(spec.aggregate.group_by, spec.rules)[0].encode())
    return [within(b"%b=%b" % (name, key), MAX_RECORD_KEY_BYTES) for name in sorted(names) for key in keys]


def _definitions(state: StateMachine) -> Iterator[tuple[StreamQuery | StreamJoin, set[int]]]:
    """Each definition, with the ids of the topics that it reads."""
    for stream in state.streams.by_name.values():
        try:
            spec = decode_spec(stream.spec)
        except SpecRefused:  # of another release: it does not run here
            continue
        topics = [state.catalogue.by_name.get(source.topic) for source in sources_of(spec)]
        yield spec, {topic.topic_id for topic in topics if topic is not None}
