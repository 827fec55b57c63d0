"""The check before ``ayder group rm``, for groups that have queues in several topics.

All task applications have the group ``workers``, and all SQS queues the group ``sqs``. A user who deletes such a group to remove
one queue also deletes the others, whose workers then repeat every finished job that is still stored.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ayder.cli.exit_codes import REFUSED, CommandExit
from ayder.cli.output.progress import say, warn
from ayder.cli.output.questions import agrees
from ayder.cli.remote.listing import paginate
from ayder.cli.remote.session import Node
from ayder.client import NotFound

ONE_QUEUE_ADVICE: Final = "`ayder queue rm TOPIC GROUP` deletes a single queue"


def confirm_deletion(node: Node, groups: Sequence[str]) -> None:
    """If a group has several queues and one is in use, list them, and raise ``CommandExit`` unless the user agrees."""
    for group, topics in _topics_with_queues(node, groups).items():
        if len(topics) < 2:
            continue
        in_use = {topic for topic in topics if _is_in_use(node, topic, group)}
        if not in_use:
            continue

        warn(f"{group} has queues in {len(topics):,} topics; if they are deleted, their workers run the finished jobs again:")
        for topic in topics:
            say(f"  {topic} (in use)" if topic in in_use else f"  {topic}")
        say(ONE_QUEUE_ADVICE)
        if not agrees(f"Delete {group} with all these queues?"):
            raise CommandExit(REFUSED, "nothing was deleted")


def _topics_with_queues(node: Node, groups: Sequence[str]) -> dict[str, list[str]]:
    topics: dict[str, list[str]] = {group: [] for group in groups}
    for queue in paginate(node, "/broker/queues", "queues"):
        if queue["group"] in topics:
            topics[queue["group"]].append(queue["topic"])
    return topics


def _is_in_use(node: Node, topic: str, group: str) -> bool:
    """Return whether the queue has a webhook, a leased job, or a worker that has polled in the last five minutes."""
    try:
        queue = node.get("broker", "queue", topic, group, limit=1)
    except NotFound:  # it was deleted after it was listed
        return False
    return bool(queue["in_flight"] or queue.get("recent_workers") or queue.get("webhook"))
