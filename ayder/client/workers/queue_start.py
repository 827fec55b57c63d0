"""Starts a new queue at the end of its topic, for ``start="latest"``.

A queue is *new* while its group has no commit in the topic. The node commits the end only then, so every worker can ask for that
at every start. A worker asks once, and before its first receive.

If the topic does not exist yet, all its records will be new, but nothing can be committed. The worker then commits offset 0 as
soon as it can. Otherwise a restart before the first acknowledgement would find a new queue again, and skip its jobs.
"""

from __future__ import annotations

from ayder.client.errors import Conflict
from ayder.client.reading import group_start_call, topic_start_call
from ayder.client.requests.following import Following
from ayder.client.requests.plans import Plan


class QueueStart:
    """The requests that a worker must have sent before it receives. ``following`` may return an empty response after a wait."""

    def __init__(self, following: Following, topic: str, group: str) -> None:
        self._following = following
        self._topic = topic
        self._group = group
        self._has_asked = False
        self._has_commit = False

    def take_position(self) -> Plan[None]:
        if self._has_asked:
            return
        try:
            response = yield from self._following.execute(group_start_call(self._topic, self._group, "latest"))
        except Conflict:  # other workers hold leases, so the queue is not new
            response = {"committed": False}
        self._has_asked = bool(response)
        self._has_commit = bool(response.get("committed"))

    def commit(self) -> Plan[bool]:
        """Return whether the worker may receive. Raises ``NotFound`` if the topic does not exist."""
        yield from self.take_position()
        if self._has_asked and not self._has_commit:
            try:
                self._has_commit = bool((yield from self._following.execute(topic_start_call(self._topic, self._group))))
            except Conflict:  # other workers hold leases
                self._has_commit = True
        return self._has_commit
