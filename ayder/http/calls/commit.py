"""Handler of commits: stores how far a consumer group has processed.

Owns: the request and the reply of this call. Must not know: the rules of a commit (the state machine decides), where records are
stored.

``offset`` is the last record processed, ``next_offset`` the first one not processed; a ``cursor`` has the latter for every
partition of the topic. A request with several commits is one command: all of them are applied, or none. A commit to a partition
that does not exist, or beyond its end, is refused. An ``offset`` that is exactly the end is that of a client which commits what
it reads next: it means that all is processed.

Offsets committed in a rocket topic are kept in memory, like its records, and are lost with the epoch: an offset of one epoch is
invalid in the next. Such a commit is answered at once with ``durable`` false. One request commits in topics of one kind only.

Invariants: -1 is never stored: ``offset`` -1 (``next_offset`` 0) deletes the committed offset, and only with ``reset``; groups
are compared by name, not by a hash. Source: docs/http/groups.md. Guarantees: G-1 to G-4 (docs/guarantees.md).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Annotated, Final, NamedTuple

import msgspec

from ayder.broker.idle_groups import obsolete_groups, removal
from ayder.broker.rocket import RocketPartition, require_epoch
from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.groups import AT_START
from ayder.broker.state.machine import Committed
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import Topic
from ayder.http.auth import Principal
from ayder.http.awaiting import response_of
from ayder.http.bounded_cache import BoundedCache
from ayder.http.context import Context, require_ready, topic_cursors
from ayder.http.cursors import TopicCursors
from ayder.http.long_work import run_first_steps, run_steps
from ayder.http.messages import Answer, Request, Response, Work, json_response
from ayder.http.params import decode_json, invalid
from ayder.http.router import Route, Scope
from ayder.model.commands import GROUPS_LEVEL, CommitOffset, CommitOffsets
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import NO_PARTITION, check_name, partition_of

__all__ = ["ROUTES", "CommitBody", "last_processed", "make_room", "max_expanded", "position_of", "remember_start", "up_to_cursor"]

logger = logging.getLogger("ayder.groups")

INT64_MAX: Final = (1 << 63) - 1
_MAX_EXPANDED: Final = 10_000
_MAX_CURSOR_CHARACTERS: Final = 16 << 10
"""The longest cursor, with 1,024 offsets of 63 bits, has about 12,400."""


class CommitBody(msgspec.Struct, forbid_unknown_fields=True):
    """One commit; ``offset`` and ``next_offset`` exclude each other."""

    topic: str
    group: str
    partition: Annotated[int, msgspec.Meta(ge=NO_PARTITION, le=INT64_MAX)] | None = None
    offset: Annotated[int, msgspec.Meta(ge=-1, le=INT64_MAX)] | None = None
    next_offset: Annotated[int, msgspec.Meta(ge=0, le=INT64_MAX)] | None = None
    reset: bool = False
    epoch: str | None = None
    cursor: str | None = None
    """Instead of partition, offset and epoch: all that was read before this cursor of the topic is processed."""


class _Commit(NamedTuple):
    """The command for one partition, and what the answer says about it."""

    command: CommitOffset
    topic: Topic
    partition: Partition
    adjusted: bool = False


_warned: BoundedCache[str, bool] = BoundedCache(1024)
"""Groups whose clients were warned of."""
_decode_commit = msgspec.json.Decoder(CommitBody | list[CommitBody]).decode


# -- commit -------------------------------------------------------------------------------------------------------
def commit(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """``POST /broker/commit``: an object, or an array of them."""
    require_ready(context)
    body: CommitBody | list[CommitBody] = decode_json(_decode_commit, request.body)
    bodies = body if isinstance(body, list) else [body]
    if not bodies:
        raise AyderError(ErrorCode.MISSING_FIELDS, "an empty array commits nothing")
    asked = list[list[_Commit]]()
    steps = _expand(context, request.principal, bodies, asked)
    if run_first_steps(steps):
        return _submit(context, body, asked)

    async def finish() -> Response:
        await run_steps(steps)
        require_ready(context)
        _require_same_epochs(context, asked)
        return await response_of(_submit(context, body, asked))

    return Work(finish)


def max_expanded(context: Context) -> int:
    """The maximum number of operations in a request, where a cursor counts once for each partition.

    They are applied in one step. A low ``topics.max_batch_records`` does not lower this limit, or no cursor of a wide topic fits.
    """
    return max(_MAX_EXPANDED, context.config.topics.max_batch_records)


def _expand(context: Context, principal: Principal, bodies: list[CommitBody], asked: list[list[_Commit]]) -> Iterator[int]:
    """Steps that append the commits of each body to ``asked``. Raises ``AyderError``."""
    count, limit = 0, max_expanded(context)
    for body in bodies:
        asked.append(_commits(context, principal, body))
        count += len(asked[-1])
        if count > limit:
            raise AyderError(
                ErrorCode.PAYLOAD_TOO_LARGE,
                f"a request holds at most {limit} commits, and a cursor counts as one for each partition: send several requests",
                max_operations=limit,
            )
        yield 2 * len(asked[-1])


def _require_same_epochs(context: Context, asked: list[list[_Commit]]) -> None:
    """Raise ``AyderError`` if a rocket topic was deleted, or began a new epoch, after its commits were checked."""
    for first, *_ in asked:
        if isinstance(first.partition, RocketPartition):
            topic = context.broker.topic(first.topic.name)
            partitions = topic_cursors(context, topic).partitions
            require_epoch(first.partition.epoch, partitions[0])


def _submit(context: Context, body: CommitBody | list[CommitBody], asked: list[list[_Commit]]) -> Answer:
    commits = [one for of_body in asked for one in of_body]
    commands = tuple([one.command for one in commits])
    removed = make_room(context, commands)
    kinds = {one.topic.storage == ROCKET for one in commits}
    if len(kinds) > 1:
        raise invalid("topic", "one call commits either in rocket topics or in sealed ones: it could not be all or nothing")
    if kinds == {True}:
        ignored = _ignored(commands, context.rocket.commit(_moving(commands)))
        return _answer(body, _results(asked, ignored), batch_id=0, durable=False)

    async def run() -> Response:
        moved, log_index = [], context.broker.applied_index
        if moving := _moving(commands):
            remember_start(context, moving)
            result, log_index = await context.broker.execute(CommitOffsets((*removed, *moving)))
            assert isinstance(result, Committed), result
            moved = list(result.moved[len(removed) :])
        return _answer(body, _results(asked, _ignored(commands, moved)), batch_id=log_index)

    return Work(run)


def _answer(body: CommitBody | list[CommitBody], results: list[dict[str, object]], **facts: object) -> Response:
    if isinstance(body, CommitBody):
        return json_response({**results[0], **facts})
    return json_response({"ok": True, "results": results, **facts})


def _results(asked: list[list[_Commit]], ignored: list[bool]) -> list[dict[str, object]]:
    """One result for each object of the request. A cursor was ignored if the group is further in all partitions."""
    flags, results = iter(ignored), []
    for commits in asked:
        result: dict[str, object] = {"ok": True, "ignored": all(list(islice(flags, len(commits))))}
        if any(one.adjusted for one in commits):
            result["adjusted"] = True
        if isinstance(commits[0].partition, RocketPartition):
            result["epoch"] = commits[0].partition.epoch
        results.append(result)
    return results


def _is_end(body: CommitBody, partition: Partition) -> bool:
    """Whether the client commits the offset that it reads next, as clients of the C program do: all before it is processed."""
    if body.offset != partition.next_offset:
        return False
    if _warned.get(body.group) is None:
        _warned.add(body.group, True)
        logger.warning(
            "a client commits the end of a partition; if a record comes at that moment, the group skips it: send next_offset",
            extra={"group": body.group, "topic": body.topic},
        )
    return True


def remember_start(context: Context, commits: Sequence[CommitOffset]) -> None:
    """Have groups that are reset to the start stay known, if every node of the cluster can."""
    if any(one.offset == AT_START for one in commits):
        try:
            context.broker.proposals.put_first(context.node.levels.require(GROUPS_LEVEL))
        except AyderError:
            return  # until the last old node is upgraded, they are forgotten


def _moving(commits: tuple[CommitOffset, ...]) -> tuple[CommitOffset, ...]:
    """Those that change something: a ``next_offset`` of 0 without ``reset`` is where every group begins."""
    return tuple(one for one in commits if one.offset >= 0 or one.reset)


def _ignored(commits: tuple[CommitOffset, ...], moved: list[bool]) -> list[bool]:
    """One flag for each of ``commits``; ``moved`` has one for each of ``_moving(commits)``."""
    flags = iter(moved)
    return [(one.offset < 0 and not one.reset) or not next(flags) for one in commits]


def _commits(context: Context, principal: Principal, body: CommitBody) -> list[_Commit]:
    """What one object of the request commits, one for each partition. Raises ``AyderError``."""
    check_name("group", body.group)
    name = check_name("topic", body.topic)
    principal.require("consume", name)
    if body.cursor is not None:
        return up_to_cursor(context, body, context.broker.topic(name), body.cursor)
    offset = last_processed(body)
    topic = context.broker.topic(name)
    partition = context.broker.partition(topic, _partition_number(body))
    if topic.storage == ROCKET:
        partition = context.rocket.partition(topic, partition_of(partition.uid))
    if body.epoch:
        require_epoch(body.epoch, partition)
    adjusted = _is_end(body, partition)
    return [_Commit(_commit_offset(body, topic, partition, offset - adjusted), topic, partition, adjusted)]


def up_to_cursor(context: Context, body: CommitBody, topic: Topic, cursor: str) -> list[_Commit]:
    """The commits by which everything before a cursor is processed, one for each partition. Raises ``AyderError``."""
    if body.partition not in (None, NO_PARTITION) or (body.offset, body.next_offset, body.epoch) != (None, None, None):
        raise invalid("cursor", "is for all partitions: partition, offset, next_offset and epoch cannot be given with it")
    cursors = topic_cursors(context, topic)
    return [
        _Commit(_commit_offset(body, topic, partition, next_offset - 1), topic, partition)
        for partition, next_offset in zip(cursors.partitions, position_of(cursors, cursor), strict=False)
    ]


def position_of(cursors: TopicCursors, cursor: str, name: str = "cursor") -> tuple[int, ...]:
    """The offsets in a cursor from a JSON body, which unlike a query string can be megabytes long. Raises ``AyderError``."""
    if len(cursor) > _MAX_CURSOR_CHARACTERS:
        raise invalid(name, "is too long to be a cursor: send next_cursor of a page unchanged")
    return cursors.position(cursor.encode(), name).offsets


def _partition_number(body: CommitBody) -> int:
    if body.partition is None:
        raise AyderError(ErrorCode.MISSING_FIELDS, "partition: is needed, or a cursor", parameter="partition")
    if body.partition == NO_PARTITION:
        raise invalid("partition", "must be a number from 0 on")
    return body.partition


def _commit_offset(body: CommitBody, topic: Topic, partition: Partition, offset: int) -> CommitOffset:
    """The command of one commit. Raises ``AyderError``; the state machine checks the same when it applies the command."""
    number = partition_of(partition.uid)
    if offset >= partition.next_offset:
        raise AyderError(
            ErrorCode.OFFSET_BEYOND_END, f"offset {offset} is not below the end of the partition",
            topic=topic.name, partition=number, offset=offset,
            log_start_offset=partition.log_start_offset, high_watermark=partition.next_offset,
        )  # fmt: skip
    return CommitOffset(topic.topic_id, number, body.group, offset, body.reset)


def make_room(context: Context, commits: tuple[CommitOffset, ...]) -> tuple[CommitOffset, ...]:
    """Commits that remove groups which read like new ones, where there would be too many: all are in memory and in checkpoints.

    Raises ``AyderError`` when there are none.
    """
    sealed, rocket = context.broker.state.groups.committed, context.rocket.committed().committed
    new = {one.group for one in commits if one.offset >= 0 and one.group not in sealed and one.group not in rocket}
    most = context.config.topics.max_groups
    surplus = len(sealed) + len(rocket) + len(new) - most if new else 0
    outlived = obsolete_groups(context.broker.state, surplus) if surplus > 0 else {}
    if len(outlived) < surplus:
        raise AyderError(ErrorCode.INVALID_REQUEST, f"this node has the {most} consumer groups it may have", max_groups=most)
    return tuple(one for group, offsets in outlived.items() for one in removal(group, offsets))


def last_processed(body: CommitBody) -> int:
    """The offset that a commit stores: -1 for the start. Raises ``AyderError``."""
    if body.offset is None and body.next_offset is None:
        raise AyderError(ErrorCode.MISSING_FIELDS, "offset (the last one processed) or next_offset is needed", parameter="offset")
    if body.offset is not None and body.next_offset is not None:
        raise invalid("next_offset", "cannot be given together with offset")
    offset = body.offset if body.next_offset is None else body.next_offset - 1
    assert offset is not None
    if offset < 0 and body.next_offset is None and not body.reset:
        raise invalid("offset", '-1 forgets what was committed; that needs "reset":true')
    return offset


ROUTES = (Route("POST", "/broker/commit", commit, Scope("consume"), summary="Commit offsets of a group"),)
