"""Says what takes the space on a node's disk, and what to delete. Errors and ``ayder doctor`` give this advice.

No topic or namespace is named, because the text reaches every client, and a client may not see all of them.
"""

from __future__ import annotations

import math
import os
from contextlib import suppress
from typing import Final, NamedTuple

import attrs
import trio

from ayder.broker.state.machine import StateMachine
from ayder.config.settings import Config
from ayder.storage.interface import LogStore
from ayder.storage.reserve import Reserve

_RECOUNT_S: Final = 1.0
_MIN_NAMED_SHARE: Final = 0.1
_KEY_COPIES: Final = 3
"""A value is in the log, in the KV store's file, and in an export or the reserve for one."""
_TRIM: Final = "find the largest topics with `ayder topic ls -l`, and run `ayder topic trim TOPIC --before -10`"
_DELETE_KEYS: Final = (
    "find the largest namespaces of keys and task results with `ayder kv usage`, and run `ayder kv rm --prefix NAMESPACE`"
)
_DELETE_FILES: Final = "delete other files"


class Sizes(NamedTuple):
    """The sizes of the data on a disk, in bytes."""

    log: int
    kv_store: int
    records: int
    """The retained records, which are in the log."""
    keys: int
    """The live keys and their values."""
    other_files: int


def remedy_for(sizes: Sizes) -> str:
    """Name the deletions that would free much of the disk, the most effective first. Deleting other files always helps."""
    data = {_TRIM: sizes.records, _DELETE_KEYS: _KEY_COPIES * sizes.keys}
    data_bytes = sum(data.values())
    remedies = [
        remedy for remedy in sorted(data, key=data.__getitem__, reverse=True) if data[remedy] > _MIN_NAMED_SHARE * data_bytes
    ]
    if sizes.other_files > sizes.log + sizes.kv_store:
        return ", or ".join([f"{_DELETE_FILES}, which take {sizes.other_files / 1e6:,.1f} MB", *remedies])
    return ", or ".join([*remedies, _DELETE_FILES])


def _size_of_files(directory: str) -> int:
    if not os.path.isdir(directory):
        return 0
    with os.scandir(directory) as entries:
        return sum(512 * entry.stat().st_blocks for entry in entries)


@attrs.define(eq=False, repr=False)
class DiskUsage:
    """Estimates the ``Sizes`` of one node's disk. Every rejected write asks for them, so they are counted once a second."""

    _config: Config
    _state: StateMachine
    _store: LogStore
    _reserve: Reserve | None
    _other_bytes: int = 0
    """The used space of the file system at the last ``measure``, apart from the node's own files."""
    _sizes: Sizes = Sizes(0, 0, 0, 0, 0)
    _counted_at: float = -math.inf

    def measure(self) -> None:
        """Find out how much space other files take. Runs in a worker thread."""
        data_dir = self._config.storage.data_dir
        reserve = self._reserve
        if reserve is None:
            return
        with suppress(OSError):  # such as a checkpoint that is replaced meanwhile
            stats = os.statvfs(data_dir)
            used_bytes = (stats.f_blocks - stats.f_bfree) * stats.f_frsize
            state_bytes = _size_of_files(f"{data_dir}/kv") + _size_of_files(f"{data_dir}/checkpoints")
            self._other_bytes = max(0, used_bytes - self._log_bytes() - state_bytes - reserve.held_bytes)
            self._counted_at = -math.inf

    def _log_bytes(self) -> int:
        return sum(info.size_bytes for info in self._store.segments())

    def sizes(self) -> Sizes:
        if trio.current_time() >= self._counted_at + _RECOUNT_S:
            self._counted_at = trio.current_time()
            self._sizes = self._count()
        return self._sizes

    def _count(self) -> Sizes:
        kv = self._state.kv
        return Sizes(
            log=self._log_bytes(),
            kv_store=round(kv.backend.fill_ratio() * self._config.kv.map_bytes),
            records=sum(partition.retained_bytes for _, partition in self._state.catalogue.partitions()),
            keys=kv.live_bytes,
            other_files=self._other_bytes,
        )

    def describe(self) -> str:
        sizes = self.sizes()
        return f"The log takes {sizes.log / 1e6:,.1f} MB of it, and the KV store {sizes.kv_store / 1e6:,.1f} MB."

    def remedy(self) -> str:
        return remedy_for(self.sizes())
