"""The name that a consumer which does not share puts in its requests.

It lets the leader tell the consumer of a duplicate, and pause the group's members until the consumer has stopped.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import quote

from ayder.client.errors import AyderError
from ayder.client.requests.plans import Plan, Reply
from ayder.client.requests.retry_policy import Call, RetryPolicy

_HEADER = "ayder-consumer"
_MAX_OTHERS = 64
"""The number of other consumers that are remembered, so that each causes one warning."""
_REPORT_S = 1.0

logger = logging.getLogger("ayder.client")


class ConsumerName:
    def __init__(self, name: str, group: str, topics: str, partitions: Sequence[int] | None) -> None:
        value = f"{name};group={quote(group, safe=':')}"
        if partitions:
            value += f";partitions={','.join(map(str, sorted(set(partitions))))}"
        self.headers = {_HEADER: value}
        self._last_headers = {_HEADER: f"{value};last"}
        self._group = group
        self._topics = topics
        self._others: set[str] = set()
        self._may_pause_members = False
        self._has_warned_of_members = False

    def note_stop(self) -> None:
        """Mark the remaining requests as the last, so that consumers which share need not wait for this one."""
        self.headers = self._last_headers

    def report_stop(self, policy: RetryPolicy) -> Plan[None]:
        """Tell the leader of the stop, or the members would wait for 15 seconds. A last commit covers only its own topics."""
        if self._may_pause_members:
            parameters = {"topics": self._topics, "from": "latest", "limit": 1}
            request = Call(
                "GET", "/broker/records", Reply.json, parameters, headers=self.headers, changes=False, timeout=_REPORT_S
            )
            with suppress(AyderError):
                yield from policy.execute(request)

    def note_reply(self, reply: Reply) -> None:
        self._may_pause_members = True
        if (members := reply.headers.get("ayder-paused-members")) and not self._has_warned_of_members:
            self._has_warned_of_members = True
            logger.warning(
                "this consumer does not share, so it pauses the members of group %s (%s running) until it stops; to read beside "
                "them, let it follow from the group's offsets, or use another group",
                self._group,
                members,
            )
        if (other := reply.headers.get("ayder-other-consumer")) is not None and other not in self._others:
            self._warn_of_duplicate(other)

    def _warn_of_duplicate(self, other: str) -> None:
        if len(self._others) >= _MAX_OTHERS:
            self._others.clear()
        self._others.add(other)
        logger.warning(
            "%s also reads these partitions as group %s, so both handle every record; only consumers that follow from the "
            "group's offsets divide them",
            other,
            self._group,
        )
