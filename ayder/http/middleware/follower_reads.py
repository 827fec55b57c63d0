"""Tells the leader which consumer groups read from this follower, so that it does not delete them as idle.

A read with ``consistency=local`` never reaches the leader. The follower therefore forwards a read of its own in the background,
for the same group and with the client's token. That read starts at the end of the topic, so it returns next to nothing.

Such a forwarded read is a *report*. A group's first read is reported at once, and later ones at intervals of up to 30 seconds.
One more report always follows a group's last read, so the leader never overestimates how long the group has been idle.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from http import HTTPStatus
from typing import Final

import attrs
import trio

from ayder.broker.local_state.group_activity import GroupActivity
from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.proposer import Members
from ayder.config.settings import Config
from ayder.http.execution.awaiting import response_of
from ayder.http.messages import Request
from ayder.http.middleware.forwarding import Forwarder
from ayder.model.errors import AyderError
from ayder.raft.driver import Driver
from ayder.runtime import clocks

logger = logging.getLogger("ayder.groups")

_MAX_INTERVAL_MS: Final = 30_000
_REPORTS_PER_TIMEOUT: Final = 4
_CHECK_S: Final = 0.5
_FAILURES_TO_WARN: Final = 20
"""Number of consecutive failed reports that causes a warning. It is high enough that an election causes none."""


@attrs.define(slots=True)
class _Reader:
    """A group that has recently read from this node."""

    request: Request
    """The read to send to the leader."""
    reported_ns: int | None = None
    """When the last successful report was sent, in nanoseconds since boot."""


class FollowerReads:
    """Reports the groups that read from this follower to the leader. Does nothing unless ``topics.group_idle_ms`` is set."""

    def __init__(
        self, config: Config, state: StateMachine, driver: Driver, group_activity: GroupActivity, members: Members
    ) -> None:
        self._state = state
        self._driver = driver
        self._group_activity = group_activity
        self._members = members
        self._interval_ms = min(_MAX_INTERVAL_MS, config.topics.group_idle_ms / _REPORTS_PER_TIMEOUT)
        self._readers: dict[str, _Reader] = {}
        self._added = trio.Event()
        self._failures = 0
        """Number of consecutive reports that did not reach the leader."""

    def add(self, request: Request, topic: str, group: str) -> None:
        """Note that ``request`` reads ``topic`` as ``group``. Both names must be valid."""
        # No report is needed if groups never expire, this node leads or is standalone, or the group has no committed offsets.
        if not self._interval_ms or self._driver.ready or self._driver.alone or group not in self._state.groups.committed:
            return
        token = request.header(b"authorization")
        path = f"/broker/consume/{topic}/{group}/0".encode()
        headers = {b"authorization": token} if token else {}
        report = Request("GET", path, b"from=latest&limit=1", headers, route=request.route)
        if group in self._readers:
            self._readers[group].request = report
        else:
            self._readers[group] = _Reader(report)
            self._added.set()

    async def run(self, forwarder: Forwarder) -> None:
        while True:
            self._added = trio.Event()
            await self.report(forwarder)
            with trio.move_on_after(_CHECK_S if self._readers else float("inf")):
                await self._added.wait()

    async def report(self, forwarder: Forwarder) -> None:
        """Report the groups that are due, and forget those that have not read since their last report."""
        for group, reader in list(self._readers.items()):
            now_ns = clocks.boot_clock_ns()
            if reader.reported_ns is not None:
                since_ms = (now_ns - reader.reported_ns) / 1e6
                if since_ms < self._interval_ms:
                    continue
                # If the group has been idle since before its last report, that report covered its last read.
                if self._group_activity.idle_ms(group) > since_ms + 1:
                    self._readers.pop(group, None)
                    continue
            status = await self._send(forwarder, reader.request)
            if status is None or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                self._failures += 1
                if self._failures == _FAILURES_TO_WARN:
                    logger.warning("cannot report local reads to the leader, which may delete their groups as idle")
                return
            self._failures = 0
            if status != HTTPStatus.TOO_MANY_REQUESTS:
                reader.reported_ns = now_ns

    async def _send(self, forwarder: Forwarder, request: Request) -> int | None:
        """Return the status of the leader's response, or ``None`` if there is none."""
        if self._driver.ready:  # this node has become the leader, which counts every group as used
            self._readers.clear()
            return None
        leader_url = self._members.client_urls.get(self._driver.consensus.leader_id or "")
        with suppress(AyderError):
            if leader_url is not None:
                return (await response_of(forwarder.forward(request, leader_url))).status
        return None
