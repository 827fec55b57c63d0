"""Checks access to continuous queries. A query has no owner: it is open to any token that could have created it."""

from __future__ import annotations

from ayder.broker.state.streams import Stream
from ayder.http.authentication.auth import Principal
from ayder.model.errors import AyderError
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, sources_of, table_of, topics_written


def require_query(principal: Principal, spec: StreamQuery | StreamJoin) -> None:
    """Raise ``AyderError`` (forbidden) unless the token may read all inputs of the query and write all its outputs."""
    for action, topic in _topic_actions(spec):
        principal.require(action, topic)
    if (table := table_of(spec)) is not None:
        principal.require("kv", table.namespace)


def require_stored_query(principal: Principal, stream: Stream) -> None:
    """Like ``require_query``, for an existing query. One that this release cannot parse requires the scope ``*``."""
    if principal.everything:
        return
    try:
        spec = decode_spec(stream.spec)
    except (AyderError, SpecRefused):
        raise principal.refusal("*") from None

    for action, topic in _topic_actions(spec):
        principal.require_through("continuous query", stream.name, action, topic)
    table = table_of(spec)
    if table is not None and not principal.allows("kv", table.namespace):
        raise principal.name_in_use("continuous query", stream.name, "kv")


def may_see_query(principal: Principal, stream: Stream | None) -> bool:
    """Return whether the token may access a stored query. ``None`` stands for one that has been deleted."""
    if stream is None:
        return False
    try:
        require_stored_query(principal, stream)
    except AyderError:
        return False
    return True


def _topic_actions(spec: StreamQuery | StreamJoin) -> list[tuple[str, str]]:
    actions = [("consume", source.topic) for source in sources_of(spec)]
    return actions + [("produce", topic) for topic in topics_written(spec)]
