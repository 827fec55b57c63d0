"""The output of ``ayder queue`` for a queue of tasks, whose workers override its backoff and its limit on attempts."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from ayder.cli.remote.session import Node
from ayder.cli.runner import Options
from ayder.client import NotFound
from ayder.client.tasks.definitions import MAX_ATTEMPTS
from ayder.client.tasks.inspection.discovery import QueueName, split_topic, task_queue_name


def find_task_queue(node: Node, options: Options) -> QueueName | None:
    """Return the name of the command's queue if it is a queue of tasks. For most others, this takes no request."""
    if options.curl or split_topic(options.topic, options.group) is None:
        return None
    try:
        return task_queue_name(node.client, node.get("broker", "queue", options.topic, options.group, limit=1))
    except NotFound:
        return None


def queue_label(options: Options) -> str:
    """Name a queue by its group, unless that is the group that all queues of tasks have."""
    if split_topic(options.topic, options.group):
        return f"the queue {options.topic}"
    return f"the queue of {options.group}"


def settings_text(settings: Mapping[str, Any]) -> str:
    attempts = settings["max_attempts"]
    limit = f" (at most {attempts})" if attempts and attempts < MAX_ATTEMPTS else ""
    dead = f"dead jobs move to {settings['dead_letter']}" if settings["dead_letter"] else "there is no dead-letter topic"
    order = "" if settings["order"] == "none" else f"; ordered by {settings['order']}"
    return f"each task decides its own backoff and attempts{limit}; {dead}{order}"


def setting_warnings(changes: Mapping[str, Any], settings: Mapping[str, Any]) -> Iterator[str]:
    if "backoff_ms" in changes:
        yield "--backoff has no effect on tasks, because each task decides; to slow them, use `ayder queue hold` or `limit`"
    if not settings["dead_letter"]:
        yield "tasks need a dead-letter topic for the jobs that fail for good; `ayder tasks deploy` restores it"
    elif settings["max_attempts"] < MAX_ATTEMPTS:
        yield "the queue's limit on attempts can only lower a task's max_attempts, and the next deployment resets it"
