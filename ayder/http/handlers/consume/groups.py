"""Handlers that list, describe, reset and delete consumer groups. Commits are handled in ``commit.py``.

A group exists as long as it has a committed offset or has been reset to the start. In a topic where a group has committed,
its lag also includes the partitions without a commit. See guarantees G-1 to G-4.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import filterfalse
from typing import Annotated, Final

import msgspec

from ayder.broker.idle_groups import removal, remove_groups
from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.groups import AT_START
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import Topic
from ayder.broker.time_slices import TimeSlice
from ayder.http.auth import Principal
from ayder.http.context import Context, linearizable, require_ready
from ayder.http.handlers.consume.commit import enable_start_commits
from ayder.http.handlers.consume.partition import position_of
from ayder.http.handlers.name_scans import scan_names
from ayder.http.handlers.pagination import NamePage, name_page
from ayder.http.messages import Answer, Request, Response, Work, json_response
from ayder.http.parsing.params import Query, decode_json
from ayder.http.router import Route, Scope
from ayder.model.commands import CommitOffset, CommitOffsets
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import NO_PARTITION, check_name, partition_uid, topic_of

__all__ = ["ROUTES", "ResetBody"]

_MAX_PARTITION: Final = (1 << 31) - 1
_UIDS_PER_SLICE: Final = 4096


class ResetBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /broker/groups/{group}/reset``.

    ``to`` takes the same values as the ``from`` parameter of a read. Without ``partition``, all partitions are reset.
    """

    topic: str
    to: str
    partition: Annotated[int, msgspec.Meta(ge=NO_PARTITION, le=_MAX_PARTITION)] | None = None


_decode_reset = msgspec.json.Decoder(ResetBody).decode


def list_groups(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``GET /broker/groups``: list, by name, the groups with offsets in topics that the token may describe."""
    query = Query(request.query)
    page, topic = name_page(query), query.text("topic")
    if topic:
        request.principal.require("describe", check_name("topic", topic))
        return linearizable(context, lambda: Work(partial(_groups_of_topic, context, context.broker.topic(topic), page)))
    return linearizable(context, lambda: Work(partial(_group_list, context, request.principal, page)))


async def _group_list(context: Context, principal: Principal, page: NamePage) -> Response:
    time_slice = TimeSlice()
    topic_ids = await _describable(context, principal, context.broker.state.catalogue.by_id, time_slice)

    async def visible_partitions(group: str) -> int:
        counts = await _commits_by_topic(context, group, time_slice)
        return sum(count for topic_id, count in counts.items() if topic_id in topic_ids)

    async def is_listed(group: str) -> bool:
        return principal.everything or await visible_partitions(group) > 0

    names, next_after = await scan_names(page, _group_names(context), is_listed)
    groups = [{"group": name, "partitions": count} for name in names if (count := await visible_partitions(name))]
    return json_response({"ok": True, "groups": groups, "next_after": next_after})


async def _groups_of_topic(context: Context, topic: Topic, page: NamePage) -> Response:
    """Return a page of the groups that have committed in ``topic``, each with its lag in that topic."""
    partitions = (context.rocket.topic(topic) if topic.storage == ROCKET else topic).partitions
    committed = (context.rocket.committed() if topic.storage == ROCKET else context.broker.state.groups).committed
    uids, time_slice = dict.fromkeys(partition.uid for partition in partitions).keys(), TimeSlice()

    def is_listed(group: str) -> bool:
        return not committed.get(group, {}).keys().isdisjoint(uids)  # iterates over the shorter of the two key views

    names, next_after = await scan_names(page, committed, is_listed)
    groups = []
    for name in names:
        offsets = committed.get(name, {})
        lag = sum(context.broker.skipped_copies.lag(name, one, offsets.get(one.uid, AT_START)) for one in partitions)
        groups.append({"group": name, "partitions": len(offsets.keys() & uids), "lag": lag})
        if time_slice.is_over:
            await time_slice.next()
    return json_response({"ok": True, "groups": groups, "next_after": next_after})


def describe_group(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``GET /broker/groups/{group}``: return the committed offset, high watermark and lag of each partition."""
    name = check_name("group", parameters[0].decode("utf-8", "replace"))
    return linearizable(context, lambda: Work(partial(_group, context, request.principal, name)))


async def _group(context: Context, principal: Principal, name: str) -> Response:
    time_slice = TimeSlice()
    topic_ids = await _describable(context, principal, await _commits_by_topic(context, name, time_slice), time_slice)
    total, encoded = 0, []
    for topic_id in sorted(topic_ids):
        if (topic := context.broker.state.catalogue.by_id.get(topic_id)) is not None:
            status, lag = _topic_status(context, name, topic)
            total += lag
            encoded += [msgspec.json.encode(status)[1:-1]] if status else []
        if time_slice.is_over:
            await time_slice.next()
    if not encoded:
        raise AyderError(ErrorCode.GROUP_NOT_FOUND, f"group {name!r} has no committed offset", group=name)
    encoded[0] = b'{"ok":true,"group":%b,"lag":%d,"partitions":[%b' % (msgspec.json.encode(name), total, encoded[0])
    encoded[-1] += b"]}"
    return Response(200, b",".join(encoded))


def _tables(context: Context) -> tuple[dict[str, dict[int, int]], ...]:
    """Return the committed offsets (group name → partition uid → offset) of sealed topics and of rocket topics."""
    return context.broker.state.groups.committed, context.rocket.committed().committed


def _group_names(context: Context) -> list[str]:
    sealed, rocket = _tables(context)
    return [*sealed, *filterfalse(sealed.__contains__, rocket)]


def _committed_uids(context: Context, group: str) -> list[int]:
    sealed, rocket = _tables(context)
    return [*sealed.get(group, ()), *rocket.get(group, ())]


async def _commits_by_topic(context: Context, group: str, time_slice: TimeSlice) -> dict[int, int]:
    """Return the number of partitions in which the group has committed, by topic id."""
    counts: dict[int, int] = {}
    uids = _committed_uids(context, group)
    for start in range(0, len(uids), _UIDS_PER_SLICE):
        for topic_id in map(topic_of, uids[start : start + _UIDS_PER_SLICE]):
            counts[topic_id] = counts.get(topic_id, 0) + 1
        if time_slice.is_over:
            await time_slice.next()
    return counts


async def _describable(context: Context, principal: Principal, topic_ids: Iterable[int], time_slice: TimeSlice) -> set[int]:
    """Return the subset of ``topic_ids`` that the principal may describe."""
    if principal.everything:
        return set(topic_ids)
    allowed = set()
    for topic_id in list(topic_ids):
        topic = context.broker.state.catalogue.by_id.get(topic_id)
        if topic is not None and principal.allows("describe", topic.name):
            allowed.add(topic_id)
        if time_slice.is_over:
            await time_slice.next()
    return allowed


def _topic_status(context: Context, group: str, topic: Topic) -> tuple[list[dict[str, object]], int]:
    """Return the group's position in each partition, and its total lag. Empty partitions without a commit are omitted."""
    groups = context.rocket.committed() if topic.storage == ROCKET else context.broker.state.groups
    offsets, shown, total = groups.committed.get(group, {}), [], 0
    for number in range(len(topic.partitions)):
        status, lag = _partition_status(context, group, topic, number)
        total += lag
        if lag or partition_uid(topic.topic_id, number) in offsets:
            shown.append(status)
    return shown, total


def _partition_status(context: Context, group: str, topic: Topic, number: int) -> tuple[dict[str, object], int]:
    state = context.broker.state
    partition, groups = topic.partitions[number], state.groups
    if topic.storage == ROCKET:
        partition, groups = context.rocket.partition(topic, number), context.rocket.committed()
    committed = groups.get(group, partition.uid)
    at_ms = groups.committed_at.get(group, {}).get(partition.uid)
    lag = context.broker.skipped_copies.lag(group, partition, AT_START if committed is None else committed)
    status: dict[str, object] = {
        "topic": topic.name,
        "partition": number,
        "committed_offset": committed,
        "committed_at_ms": None if at_ms is None else state.timestamps.timestamp_of(at_ms),
        "log_start_offset": partition.log_start_offset,
        "high_watermark": partition.next_offset,
        "lag": lag,
    }
    return status, lag


# -- reset and remove ---------------------------------------------------------------------------------------------
def reset_group(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``POST /broker/groups/{group}/reset``: move the group's position in one or all partitions of a topic."""
    require_ready(context)
    group = check_name("group", parameters[0].decode("utf-8", "replace"))
    body: ResetBody = decode_json(_decode_reset, request.body)
    request.principal.require("consume", check_name("topic", body.topic))
    topic = context.broker.topic(body.topic)
    numbers = range(len(topic.partitions)) if body.partition in (None, NO_PARTITION) else [body.partition]
    partitions = [_live_partition(context, topic, number) for number in numbers]

    async def run() -> Response:
        positions = [await position_of(context, partition, body.to) for partition in partitions]
        commits = tuple(
            CommitOffset(topic.topic_id, number, group, position - 1, True)
            for number, position in zip(numbers, positions, strict=True)
        )
        log_index = await _apply(context, topic, commits)
        moved = [{"partition": number, "next_offset": at} for number, at in zip(numbers, positions, strict=True)]
        return json_response({"ok": True, "group": group, "topic": topic.name, "partitions": moved, "batch_id": log_index})

    return Work(run)


def _live_partition(context: Context, topic: Topic, number: int) -> Partition:
    partition = context.broker.partition(topic, number)
    return context.rocket.partition(topic, number) if topic.storage == ROCKET else partition


async def _apply(context: Context, topic: Topic, commits: tuple[CommitOffset, ...]) -> int:
    """Apply ``commits`` and return their log index, or 0 for a rocket topic, whose offsets are kept in memory."""
    if topic.storage == ROCKET:
        context.rocket.commit(commits)
        return 0
    enable_start_commits(context, commits)
    _, log_index = await context.broker.execute(CommitOffsets(commits))
    return log_index


def remove_group(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``DELETE /broker/groups/{group}``. A later group with the same name starts without committed offsets."""
    require_ready(context)
    group = check_name("group", parameters[0].decode("utf-8", "replace"))
    topics = context.broker.state.catalogue.by_id
    committed = _committed_uids(context, group)
    queues = [queue for queue in context.broker.state.queues.by_id.values() if queue.group == group]
    is_known = bool(committed or queues)
    for topic_id in {*map(topic_of, committed), *(queue.topic_id for queue in queues)}:
        request.principal.require("consume", topics[topic_id].name)

    async def run() -> Response:
        in_memory = context.rocket.committed().committed.get(group, {})
        context.rocket.commit(tuple(removal(group, in_memory)))
        log_index = await remove_groups(context.broker, [group])
        return json_response({"ok": True, "group": group, "deleted": is_known, "queues": len(queues), "batch_id": log_index})

    return Work(run)


ROUTES = (
    Route("GET", "/broker/groups", list_groups, Scope("describe"), summary="List consumer groups"),
    Route("GET", "/broker/groups/{group}", describe_group, Scope("describe"), summary="Describe a consumer group and its lag"),
    Route("POST", "/broker/groups/{group}/reset", reset_group, Scope("consume"), summary="Reset a consumer group's offsets"),
    Route("DELETE", "/broker/groups/{group}", remove_group, Scope("consume"), summary="Delete a consumer group"),
)
