"""Sizes a sender's batches by how long the earlier ones took.

A batch is stored atomically, and in one partition if it has no keys, so batches have their full size until a request is slow.
After that they shrink, because a large one would hold up a slow link, and with it other clients' writes if that link is
between the nodes. They grow again while requests are quick.

The first large batch may therefore meet a slow link. Unless the user has set a timeout, it gets extra time for its upload,
because once it has been sent, it cannot be split without the risk of duplicates.
"""

from __future__ import annotations

import math

MIN_BYTES = 32 << 10
_PROMPT_BYTES = 256 << 10
"""A batch of this size needs no extra time. It takes two seconds at 1 Mbit/s."""
_SLOW_BYTES_PER_S = 64 << 10
"""The rate that the extra time allows for. 4 MiB then get a minute, after which a node rejects an unfinished body anyway."""
_GROWTH = 4
_TRANSFER_S = 0.5
"""How much longer than the quickest request a batch should take. A smaller one would not shorten the round trip or the sync."""
_MAX_S = 2.0
"""The longest that a batch should take in all, which leaves a margin to a node's default timeout of five seconds."""


class BatchSizer:
    """Holds the size limit for the next batch, which starts at ``max_bytes``."""

    def __init__(self, max_bytes: int) -> None:
        self.limit_bytes = max_bytes
        self._max_bytes = max_bytes
        self._quickest_s = math.inf
        self._prompt_bytes = _PROMPT_BYTES
        """The largest batch that is known to need no extra time."""

    def upload_s(self, size_bytes: int) -> float:
        """Return the seconds to add to the timeouts of a batch."""
        return max(0, size_bytes - self._prompt_bytes) / _SLOW_BYTES_PER_S

    def record(self, size_bytes: int, seconds: float) -> None:
        """Adjust the limit after a batch was stored. ``seconds`` includes its retries."""
        self._quickest_s = min(self._quickest_s, seconds)
        factor = math.inf
        if seconds > 0:
            factor = _MAX_S / seconds
        if seconds > self._quickest_s:
            factor = min(factor, _TRANSFER_S / (seconds - self._quickest_s))

        fitting_bytes = size_bytes * factor
        if factor >= 1:  # a batch that was small for lack of records is no reason to lower the limit
            fitting_bytes = max(self.limit_bytes, fitting_bytes)
            self._prompt_bytes = max(self._prompt_bytes, size_bytes)
        else:
            self._prompt_bytes = _PROMPT_BYTES
        self.limit_bytes = int(min(max(fitting_bytes, MIN_BYTES), _GROWTH * self.limit_bytes, self._max_bytes))

    def record_timeout(self) -> None:
        """Lower the limit after a node rejected a batch, because its upload took too long."""
        self.limit_bytes = min(MIN_BYTES, self._max_bytes)
