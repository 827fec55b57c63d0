"""Remembers the state hash at recent log indexes for ``ayder doctor``, because members are seldom at the same index."""

from __future__ import annotations

from collections import deque
from typing import Final

_NEWEST: Final = 8
_SAMPLES: Final = 64
_SAMPLE_INTERVAL: Final = 32


class RecentHashes:
    """The hashes after the newest entries, and after every ``_SAMPLE_INTERVAL``-th, for members that are further apart."""

    def __init__(self) -> None:
        self._newest: deque[tuple[int, bytes]] = deque(maxlen=_NEWEST)
        self._samples: deque[tuple[int, bytes]] = deque(maxlen=_SAMPLES)

    def add(self, index: int, state_hash: bytes) -> None:
        self._newest.append((index, state_hash))
        if index % _SAMPLE_INTERVAL == 0:
            self._samples.append((index, state_hash))

    def by_index(self) -> dict[int, bytes]:
        return dict([*self._samples, *self._newest])
