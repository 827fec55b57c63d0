"""Measures the resources that can run out, and warns while one of them makes the node reject requests.

A resource can have several limits, and the fullest one stands for it.

A warning in ``/ready`` makes ``ayder status`` fail, so a resource that is merely full has none. A warning begins when a request
is rejected with ``LimitReached``. It ends when some of the resource has been freed, or after ``WARNING_S`` without a rejection.
The disk, the KV store and memory have warnings of their own, in the components that manage them.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple

import trio

from ayder.model.errors import AyderError
from ayder.model.resources import LimitReached, Resource, Use

WARNING_S: Final = 60.0
_REMEASURE_S: Final = 1.0
"""Minimum time between the measurements that rejected requests cause."""
_DISK_TIMEOUT_S: Final = 1.0
_ADVICE_RATIO: Final = 0.5
"""An emptier disk keeps the usual remedy, because finding out what takes its space visits every partition."""
_FLUCTUATION: Final = {Resource.WAITING_CLIENTS: 0.05, Resource.ROCKET_MEMORY: 0.05, Resource.IDEMPOTENCY_KEYS: 0.05}
"""The fraction by which these resources fall and rise again while they stay exhausted."""

Meter = Callable[[], Iterable[Use]]
"""Returns the use of each limit that currently applies."""


class _Rejection(NamedTuple):
    at: float
    message: str
    full_ratio: float
    """The warning ends below this ratio. It can be less than 1, because a large request is rejected before a small one."""


class ResourceMonitor:
    """The meters of one node. ``data_dir`` is empty if its log is in memory, and ``disk_remedy`` says what to delete there."""

    def __init__(self, data_dir: str, disk_remedy: Callable[[], str] = str) -> None:
        self._data_dir = data_dir
        self._disk_remedy = disk_remedy
        self._disk_uses: list[Use] = []
        self._disk_thread = trio.CapacityLimiter(1)  # so that a disk that hangs holds only one thread
        self._meters: dict[Resource, list[Meter]] = defaultdict(list)
        self._rejections: dict[Resource, _Rejection] = {}
        self.add_meter(Resource.DISK, self._disk_meter)

    def add_meter(self, resource: Resource, meter: Meter) -> None:
        self._meters[resource].append(meter)

    def _disk_meter(self) -> list[Use]:
        return [
            use if use.remedy or use.ratio < _ADVICE_RATIO else use._replace(remedy=self._disk_remedy())
            for use in self._disk_uses
        ]

    async def measure(self) -> dict[Resource, Use]:
        """Return the use of each resource that can be measured. A disk that does not respond keeps its previous figure."""
        if self._data_dir:
            with trio.move_on_after(_DISK_TIMEOUT_S), suppress(OSError):
                self._disk_uses = await trio.to_thread.run_sync(
                    _disk_uses, self._data_dir, abandon_on_cancel=True, limiter=self._disk_thread
                )
        return {resource: use for resource in Resource if (use := self._fullest(resource)) is not None}

    def _fullest(self, resource: Resource) -> Use | None:
        uses: list[Use] = []
        for meter in self._meters[resource]:
            with suppress(AyderError):  # the KV store is damaged, which has its own warning
                uses += meter()
        return max(uses, key=attrgetter("ratio"), default=None)

    def _ratio(self, resource: Resource) -> float:
        use = self._fullest(resource)
        return 0.0 if use is None else use.ratio

    def note_error(self, error: AyderError) -> None:
        """Begin or extend a warning if a client is being sent ``LimitReached``."""
        if not isinstance(error, LimitReached):
            return
        now = trio.current_time()
        previous = self._rejections.get(error.resource)
        if previous is None or now >= previous.at + _REMEASURE_S:
            full_ratio = min(1.0, self._ratio(error.resource)) * (1 - _FLUCTUATION.get(error.resource, 0))
            self._rejections[error.resource] = _Rejection(now, error.message, full_ratio)

    def warnings(self) -> list[str]:
        for resource, rejection in list(self._rejections.items()):
            is_recent = trio.current_time() < rejection.at + WARNING_S
            if not is_recent or self._ratio(resource) < rejection.full_ratio:
                del self._rejections[resource]
        return [f"requests are rejected at a limit: {rejection.message}" for rejection in self._rejections.values()]


def _disk_uses(directory: str) -> list[Use]:
    """Measure a file system as ``df`` does, without the blocks that only root may use. Blocks."""
    stats = os.statvfs(directory)
    used_blocks = stats.f_blocks - stats.f_bfree
    space = Use(used_blocks * stats.f_frsize, (used_blocks + stats.f_bavail) * stats.f_frsize, "bytes of the disk")
    inodes = Use(stats.f_files - stats.f_favail, stats.f_files, "inodes of the disk", "delete other files on this file system")
    return [space, inodes]
