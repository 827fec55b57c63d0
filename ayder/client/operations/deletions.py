"""Deletions that survive a lost response, without deleting a later resource of the same name.

The client reads the resource before it sends the deletion, and again before each retry. Both reads are linearizable.

* If the resource is gone, the deletion has succeeded.
* If it is unchanged, the deletion is repeated.
* Otherwise the outcome is unknown, because the resource may have been deleted and created again.

Only a topic has an ID, which the node checks too. Any other resource looks unchanged if it was recreated exactly as it was.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple
from urllib.parse import urlencode

from ayder.client.errors import AyderError, Conflict, Invalid, NotFound, OutcomeUnknown, Refused, Unavailable
from ayder.client.requests.plans import Plan, Reply
from ayder.client.requests.retry_policy import Call, RetryPolicy
from ayder.client.requests.session import path_segment

_UNREADABLE_CODES = ("internal", "storage_damaged")
"""A resource whose status fails with one of these can still be deleted, which may be the remedy."""
_MAY_BE_RECREATED = "may_be_recreated"
_ANY_NAME = "*"
_QUEUE_SETTINGS = ("order", "max_attempts", "dead_letter", "backoff_ms", "limits", "filter", "paused")


class _State(NamedTuple):
    """What a read shows of a resource. It leaves out whatever a failover or new records would change."""

    content: object
    progress: int = 0
    """A counter that grows by itself, and starts again if the resource is recreated."""

    def continues(self, earlier: _State) -> bool:
        return self.content == earlier.content and self.progress >= earlier.progress


_ABSENT = _State(None)


class Deletion:
    """The deletion of one resource. Each kind of resource has a subclass."""

    collection: str
    """The part of the path before the names."""
    name_fields: tuple[str, ...]
    """The fields in which a response repeats the names."""
    absent_codes: tuple[str, ...]

    def __init__(self, policy: RetryPolicy, *names: str) -> None:
        self._policy = policy
        self._names = dict(zip(self.name_fields, names, strict=True))
        self._path = "/".join([self.collection, *map(path_segment, self.segments_of(names))])
        self._before: _State | None = None
        """The state before the first attempt; ``None`` if it could not be read."""
        self._was_repeated = False
        self._force = False

    @classmethod
    def segments_of(cls, names: Sequence[str]) -> list[str]:
        """Return the segments of the path after ``collection``."""
        return list(names)

    def run(self, *, force: bool = False) -> Plan[dict[str, Any]]:
        """Delete the resource, and return the response's fields. If that was lost, they are only ``deleted`` and the names."""
        self._force = force
        deadline = self._policy.now() + self._policy.timeout
        try:
            self._before = yield from self._state(deadline)
        except Refused:
            pass  # the deletion reports any error in its own terms
        except Unavailable as error:
            if error.code not in _UNREADABLE_CODES:
                raise
        request = replace(self._request(), timeout=deadline - self._policy.now())
        return (yield from self._conclude(self._policy.execute(request)))

    def _repeat(self) -> Plan[dict[str, Any]]:
        return self._conclude(self._policy.repeat(self._request()))

    def _read(self, deadline: float) -> Plan[_State]:
        raise NotImplementedError

    def _request(self) -> Call[dict[str, Any]]:
        return Call("DELETE", self._path, _fields, {"force": 1} if self._force else {}, before_repeating=self._require_unchanged)

    def _conclude(self, attempts: Plan[dict[str, Any]]) -> Plan[dict[str, Any]]:
        try:
            fields = yield from attempts
        except OutcomeUnknown as error:
            if error.code not in self.absent_codes:
                can_repeat = error.code != _MAY_BE_RECREATED
                error.again = self._policy.repeater(self._repeat) if can_repeat else None
                raise
            if self._before is _ABSENT:
                raise NotFound(f"there is nothing to delete at {self._path}", code=error.code, status=404) from None
            return {"ok": True, **self._names, "deleted": True}

        if self._was_repeated and self._before is not _ABSENT:  # the first attempt may have arrived just before the retry
            fields["deleted"] = True
        return fields

    def _require_unchanged(self, timeout: float) -> Plan[None]:
        state = yield from self._state(self._policy.now() + timeout)
        if self._before is not None and state.continues(self._before):
            self._was_repeated = True
        elif self._is_gone(state):
            raise NotFound("it has been deleted", code=self.absent_codes[0])
        else:
            raise Conflict("it exists, but may have been recreated; check it before you delete it again", code=_MAY_BE_RECREATED)

    def _is_gone(self, state: _State) -> bool:
        return state is _ABSENT

    def _state(self, deadline: float) -> Plan[_State]:
        try:
            return (yield from self._read(deadline))
        except AyderError as error:
            if error.code not in self.absent_codes:
                raise
            return _ABSENT

    def _get(self, target: str, deadline: float) -> Plan[dict[str, Any]]:
        timeout = deadline - self._policy.now()
        return self._policy.execute(Call("GET", target, _fields, changes=False, timeout=timeout, final_codes=_UNREADABLE_CODES))

    def _commits(self, deadline: float) -> Plan[list[dict[str, Any]]]:
        group = yield from self._get(f"/broker/groups/{path_segment(self._names['group'])}", deadline)
        return _commits_in(group)


class TopicDeletion(Deletion):
    """It needs the second read despite ``topic_id``, because a leader before 0.11.0 ignores that."""

    collection = "/broker/topics"
    name_fields = ("topic",)
    absent_codes = ("topic_not_found",)

    def _read(self, deadline: float) -> Plan[_State]:
        topic = yield from self._get(self._path, deadline)
        return _State(topic["topic_id"])

    @property
    def _topic_id(self) -> object:
        return None if self._before is None else self._before.content

    def _request(self) -> Call[dict[str, Any]]:
        return replace(super()._request(), parameters={"topic_id": self._topic_id})

    def _is_gone(self, state: _State) -> bool:
        return state is _ABSENT or self._topic_id not in (None, state.content)


class GroupDeletion(Deletion):
    collection = "/broker/groups"
    name_fields = ("group",)
    absent_codes = ("group_not_found",)

    def _read(self, deadline: float) -> Plan[_State]:
        try:
            commits = yield from self._commits(deadline)
        except NotFound:  # a group that has only new queues is not found either
            queues = yield from self._queues(deadline)
            return _State(queues) if queues else _ABSENT
        return _State(commits or (yield from self._queues(deadline)))

    def _queues(self, deadline: float) -> Plan[list[dict[str, Any]]]:
        """Return the settings of the group's queues. That lists all queues, so it is done only for a group without commits."""
        queues = []
        query = {"limit": 1000}
        while True:
            page = yield from self._get(f"/broker/queues?{urlencode(query)}", deadline)
            queues += [queue for queue in page.get("queues", ()) if queue["group"] == self._names["group"]]
            if not page.get("next_after"):
                return [_only(queue, "topic", *_QUEUE_SETTINGS) for queue in queues]
            query["after"] = page["next_after"]


class GroupTopicDeletion(Deletion):
    """The deletion of a group's offsets and queue in one topic."""

    collection = "/broker/groups"
    name_fields = ("group", "topic")
    absent_codes = ("group_not_found",)

    @classmethod
    def segments_of(cls, names: Sequence[str]) -> list[str]:
        group, topic = names
        return [group, "topics", topic]

    def _request(self) -> Call[dict[str, Any]]:
        request = super()._request()
        # Any other 404 means that the node is too old for this route, so the others are tried.
        return replace(request, is_new_route=True, final_codes=(*request.final_codes, "topic_not_found"))

    def _read(self, deadline: float) -> Plan[_State]:
        topic = self._names["topic"]
        name = path_segment(self._names["group"])
        group: dict[str, Any] = {}
        queue: dict[str, Any] = {}
        with suppress(NotFound):
            group = yield from self._get(f"/broker/groups/{name}", deadline)
        with suppress(NotFound, Invalid):  # a rocket topic has no queues
            queue = yield from self._get(f"/broker/queue/{path_segment(topic)}/{name}?limit=1", deadline)
        if not queue and all(each["topic"] != topic for each in group.get("topics", ())):
            return _ABSENT
        own_commits = [commit for commit in _commits_in(group) if commit["topic"] == topic]
        return _State([_only(queue, *_QUEUE_SETTINGS), own_commits])


class QueueDeletion(Deletion):
    collection = "/broker/queue"
    name_fields = ("topic", "group")
    absent_codes = ("group_not_found", "topic_not_found")

    def _read(self, deadline: float) -> Plan[_State]:
        queue = yield from self._get(f"{self._path}?limit=1", deadline)
        commits = []
        with suppress(NotFound):
            commits = yield from self._commits(deadline)
        own_commits = [commit for commit in commits if commit["topic"] == self._names["topic"]]
        return _State([_only(queue, *_QUEUE_SETTINGS), own_commits])


class ScheduleDeletion(Deletion):
    collection = "/schedules"
    name_fields = ("schedule",)
    absent_codes = ("schedule_not_found",)

    def _read(self, deadline: float) -> Plan[_State]:
        schedule = yield from self._get(self._path, deadline)
        record = _only(schedule, "topic", "partition", "priority", "key", "key_b64", "value", "value_b64", "headers")
        timing = _only(schedule, "every_ms", "cron", "time_zone", "catch_up_ms", "paused")
        return _State(record | timing, schedule.get("occurrences", 0))


class SchemaDeletion(Deletion):
    collection = "/schemas"
    name_fields = ("name",)
    absent_codes = ("schema_not_found",)

    def _read(self, deadline: float) -> Plan[_State]:
        latest = yield from self._get(self._path, deadline)
        return _State(_only(latest, "id", "version", "compatibility"))


class StreamDeletion(Deletion):
    collection = "/streams"
    name_fields = ("stream",)
    absent_codes = ("stream_not_found",)

    def _read(self, deadline: float) -> Plan[_State]:
        stream = yield from self._get(self._path, deadline)
        return _State(_only(stream, "definition", "rules"), stream.get("steps", 0))


def deletion_at(policy: RetryPolicy, *segments: str) -> Deletion:
    """Return the deletion of the resource whose path has these segments, which are not percent-encoded."""
    for kind in Deletion.__subclasses__():
        pattern = [*kind.collection.split("/")[1:], *kind.segments_of([_ANY_NAME] * len(kind.name_fields))]
        pairs = list(zip(pattern, segments, strict=False))
        if len(pattern) == len(segments) and all(wanted in (_ANY_NAME, segment) for wanted, segment in pairs):
            return kind(policy, *[segment for wanted, segment in pairs if wanted == _ANY_NAME])
    raise LookupError(f"no kind of resource has the path {segments}")


def _commits_in(group: Mapping[str, Any]) -> list[dict[str, Any]]:
    committed = [each for each in group.get("partitions", ()) if each["committed_offset"] is not None]
    return [_only(each, "topic", "partition", "committed_offset", "committed_at_ms") for each in committed]


def _fields(reply: Reply) -> dict[str, Any]:
    return dict(reply.json())


def _only(fields: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: fields.get(name) for name in names}
