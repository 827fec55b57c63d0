"""Refuses the chains in which a query by record key would keep deleted rows.

Only a query or pipeline by record key passes tombstones on. Any other filter or pipeline is *plain*, unless it has
``skip_tombstones``, by which its author accepts the loss. Chains that exist keep running.

A pipeline runs in a client, so its transactions *mark* its output. A mark is an internal KV key, named after the pipeline's
source and group. It counts for as long as that group exists.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.proposer import Proposer
from ayder.kv.commands import ANY_VERSION, encode_delete, encode_put, namespace_prefix
from ayder.kv.state_machine import KvStateMachine
from ayder.model.commands import KV_DELETE, KV_PUT
from ayder.model.errors import AyderError, ErrorCode
from ayder.streams.continuous.outputs import specs_of_queries
from ayder.streams.continuous.spec import StreamJoin, StreamQuery

_PREFIX: Final = namespace_prefix("_plain")
_ID: Final = struct.Struct(">Q")


class Mark(NamedTuple):
    source_id: int
    group: str
    output_id: int | None
    """``None`` if the pipeline is not plain."""

    @property
    def key(self) -> bytes:
        return _PREFIX + _ID.pack(self.source_id) + self.group.encode()

    @property
    def value(self) -> bytes | None:
        return None if self.output_id is None else _ID.pack(self.output_id)


def require_sound_query(state: StateMachine, store: KvStateMachine, spec: StreamQuery | StreamJoin) -> None:
    """Raise ``AyderError`` (invalid_request) if a new query would be either end of such a chain."""
    if isinstance(spec, StreamJoin):
        return
    source = spec.source.topic
    if spec.into.by_record_key:
        has_plain_filter = any(_plain_output(other) == source for other in specs_of_queries(state))
        if has_plain_filter or _is_marked(state, store, source):
            raise _refusal(source)
    elif (output := _plain_output(spec)) and _is_read_by_record_key(state, output):
        raise _refusal(output)


def is_stored(store: KvStateMachine, mark: Mark) -> bool:
    item = store.get(mark.key)
    return (None if item is None else item.value) == mark.value


async def store_mark(state: StateMachine, proposer: Proposer, mark: Mark) -> None:
    """Store or remove a mark. Raise ``AyderError`` (invalid_request) if a new pipeline would begin such a chain."""
    if mark.value is None:
        await proposer.execute_encoded(KV_DELETE, encode_delete(mark.key, ANY_VERSION))
        return
    if mark.group not in state.groups.of_topic(mark.source_id):
        for topic in state.catalogue.by_id.values():
            if topic.topic_id == mark.output_id and _is_read_by_record_key(state, topic.name):
                raise _refusal(topic.name)
    await proposer.execute_encoded(KV_PUT, encode_put(mark.key, mark.value, ANY_VERSION, 0))


def _plain_output(spec: StreamQuery | StreamJoin) -> str | None:
    if isinstance(spec, StreamJoin) or spec.is_grouped or spec.into.by_record_key or spec.skip_tombstones:
        return None
    return spec.into.topic


def _is_read_by_record_key(state: StateMachine, topic: str) -> bool:
    return any(
        isinstance(spec, StreamQuery) and spec.into.by_record_key and spec.source.topic == topic
        for spec in specs_of_queries(state)
    )


def _is_marked(state: StateMachine, store: KvStateMachine, name: str) -> bool:
    topic = state.catalogue.by_name.get(name)
    after: bytes | None = b""
    while topic is not None and after is not None:
        page = store.page(_PREFIX, after, 1000, 1 << 20)
        for entry in page.entries:
            key = entry.key.removeprefix(_PREFIX)
            [source_id] = _ID.unpack_from(key)
            if entry.value == _ID.pack(topic.topic_id) and key[_ID.size :].decode() in state.groups.of_topic(source_id):
                return True
        after = page.next_after
    return False


def _refusal(topic: str) -> AyderError:
    message = (
        f"a query by record key would keep deleted rows, because a filter or pipeline passes no tombstones on to {topic!r}; "
        "give that filter or pipeline by_record_key (--by-record-key), or skip_tombstones (--skip-tombstones) to accept this"
    )
    return AyderError(ErrorCode.INVALID_REQUEST, message, topic=topic)
