"""The name that a consumer which does not share puts in its requests, so that the leader can tell it of a duplicate."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from urllib.parse import quote

from ayder.client.requests.plans import Reply

_HEADER = "ayder-consumer"
_MAX_OTHERS = 64
"""The number of other consumers that are remembered, so that each causes one warning."""

logger = logging.getLogger("ayder.client")


class ConsumerName:
    def __init__(self, name: str, group: str, partitions: Sequence[int] | None) -> None:
        value = f"{name};group={quote(group, safe=':')}"
        if partitions:
            value += f";partitions={','.join(map(str, sorted(set(partitions))))}"
        self.headers = {_HEADER: value}
        self._last_headers = {_HEADER: f"{value};last"}
        self._group = group
        self._others: set[str] = set()

    def note_stop(self) -> None:
        """Mark the remaining requests as the last, so that consumers which share need not wait for this one."""
        self.headers = self._last_headers

    def note_reply(self, reply: Reply) -> None:
        other = reply.headers.get("ayder-other-consumer")
        if other is None or other in self._others:
            return
        if len(self._others) >= _MAX_OTHERS:
            self._others.clear()
        self._others.add(other)
        logger.warning(
            "%s also reads these partitions as group %s, so both handle every record; to divide them, give all its consumers "
            "share=True, or --share in the CLI",
            other,
            self._group,
        )
