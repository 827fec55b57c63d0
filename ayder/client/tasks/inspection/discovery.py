"""Recognises the queues and schedules of tasks. Nodes know nothing of tasks, so this goes by what ``deploy`` creates."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from ayder.client.client import Client
from ayder.client.errors import Forbidden, NotFound
from ayder.client.tasks.definitions import MAX_ATTEMPTS, PRIORITIES
from ayder.client.tasks.statistics.stored import VERSION_PREFIX, namespace_of
from ayder.client.tasks.store import GROUP, Store

_TOPIC = re.compile(r"([A-Za-z0-9][\w-]{0,63})\.([A-Za-z0-9][\w-]{0,63})", re.ASCII)


class QueueName(NamedTuple):
    application: str
    queue: str


def split_topic(topic: str, group: str = GROUP) -> QueueName | None:
    """Return ``None`` unless a queue is named like a queue of tasks."""
    match = _TOPIC.fullmatch(topic)
    return QueueName(match[1], match[2]) if match and group == GROUP else None


def task_queue_name(client: Client, queue: Mapping[str, Any]) -> QueueName | None:
    """Given a node's description of a queue, return its name if it is a queue of tasks."""
    topic = queue["topic"]
    name = split_topic(topic, queue["group"])
    if name is None or queue["max_attempts"] == MAX_ATTEMPTS:
        return name
    if queue["dead_letter"] != f"{topic}.dead":
        return None
    # An operator may have lowered the limit on attempts, and a fair queue has no priorities.
    priorities = client.api("GET", f"/broker/topics/{topic}").json().get("priorities")
    return name if priorities == PRIORITIES or _has_statistics(client, name.application) else None


def _has_statistics(client: Client, application: str) -> bool:
    parameters = {"prefix": VERSION_PREFIX, "limit": 1}
    try:
        return bool(client.api("GET", f"/kv/{namespace_of(application)}", parameters=parameters).json()["items"])
    except Forbidden:
        return False


def applications(client: Client) -> list[str]:
    names = [task_queue_name(client, queue) for queue in _listed(client, "/broker/queues", "queues")]
    return sorted({name.application for name in names if name})


def deployed_queues(store: Store) -> list[str]:
    """Return the names of an application's queues, whatever their settings. Raises ``NotFound`` if it has none."""
    names = [split_topic(queue["topic"], queue["group"]) for queue in _listed(store.client, "/broker/queues", "queues")]
    queues = [name.queue for name in names if name and name.application == store.name]
    if not queues:
        raise NotFound(f"application {store.name} has no queues that this token can see; has it been deployed?")
    return queues


def periodic_task(schedule: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the application and the task of a schedule, if it belongs to a periodic task."""
    application, _, task = schedule["schedule"].partition(".periodic.")
    name = split_topic(schedule["topic"])
    return (application, task) if task and name and name.application == application else None


def periodic_schedules(store: Store) -> dict[str, Mapping[str, Any]]:
    """Return an application's schedules by the names of their tasks."""
    schedules = {}
    for schedule in _listed(store.client, "/schedules", "schedules"):
        application, task = periodic_task(schedule) or ("", "")
        if application == store.name:
            schedules[task] = schedule
    return schedules


def _listed(client: Client, path: str, field: str) -> Iterator[Mapping[str, Any]]:
    after = None
    while True:
        page = client.api("GET", path, parameters={"limit": 1000, "after": after}).json()
        yield from page[field]
        after = page["next_after"]
        if after is None:
            return
