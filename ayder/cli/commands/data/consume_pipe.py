"""Decides which records ``ayder consume -g`` may commit when its output is a pipe.

A record is *unread* until the reader has taken its last byte. It is then *in progress*, because a ``while read`` loop may still
be handling it, and *delivered* once the reader has taken a byte of a later one. Only delivered records are committed.

Nothing tells a writer that its reader is waiting for more, so ``_has_finished`` decides for a record that no other has followed.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from ayder.cli.output.pipes import has_no_reader, write_until_read
from ayder.client import Record
from ayder.client.workers.consumer import BaseConsumer
from ayder.client.workers.turn import Turn

_READER_EXIT_S: Final = 1.0
"""A reader that outlives a signal by this long is taken not to have had it."""
_IDLE_S: Final = 60.0
"""The newest record is committed after this long, or the group of an idle topic would seem to be stuck."""


class PipeDelivery:
    """The handler's thread calls ``write`` and ``skip``, and the consumer's supervisor calls ``before_commit``."""

    def __init__(self, descriptor: int, texts_of: Callable[[Sequence[Record]], Sequence[bytes]]) -> None:
        self.delivered = 0
        """The number of delivered records, without the skipped ones."""
        self._descriptor = descriptor
        self._texts_of = texts_of
        self._lock = threading.Lock()
        self._turn: Turn[Any] | None = None
        self._undelivered = deque[tuple[int, Record]]()
        """Each record of the turn, with the position in the output at which it ends."""
        self._written = 0
        self._read = 0
        self._read_at = 0.0

    def write(self, turn: Turn[Any], records: Sequence[Record]) -> None:
        """Print records, and return once the reader has taken them."""
        texts = self._texts_of(records)
        start = self._written
        self._add(turn, records, texts)
        for count in write_until_read(self._descriptor, b"".join(texts)):
            with self._lock:
                self._read = start + count
                self._read_at = time.monotonic()
                self._deliver_up_to(self._read - 1)

    def skip(self, turn: Turn[Any], records: Sequence[Record]) -> None:
        self._add(turn, records, [b""] * len(records))

    def before_commit(self, consumer: BaseConsumer[Any], *, is_last: bool) -> None:
        with self._lock:
            position = self._read
            is_in_progress = bool(self._undelivered) and self._undelivered[0][0] <= position
        if is_in_progress and self._has_finished(consumer, is_last=is_last):
            with self._lock:
                self._deliver_up_to(position)

    def _has_finished(self, consumer: BaseConsumer[Any], *, is_last: bool) -> bool:
        """Return whether to treat the record in progress as delivered."""
        is_turn_over = consumer.turn.end.is_set  # first, because a signal may stop the consumer and end its turn at any moment
        is_stopped = consumer.stopped.is_set
        if is_last and not is_stopped:
            return True  # the read is over
        if has_no_reader(self._descriptor, _READER_EXIT_S if is_last else 0):
            # Otherwise a reader that takes one line and exits would get the same one in every run.
            return self.delivered == 0 and not consumer.is_signalled
        if is_stopped:
            return is_last
        if consumer.turn.is_handling:
            return False
        # After a rebalance, the next turn would print it again.
        return is_turn_over or time.monotonic() - self._read_at >= _IDLE_S

    def _add(self, turn: Turn[Any], records: Sequence[Record], texts: Sequence[bytes]) -> None:
        with self._lock:
            if turn is not self._turn:  # it begins at the group's offsets
                self._turn = turn
                self._undelivered.clear()
            for record, text in zip(records, texts, strict=True):
                self._written += len(text)
                self._undelivered.append((self._written, record))

    def _deliver_up_to(self, position: int) -> None:
        records = []
        while self._undelivered and self._undelivered[0][0] <= position:
            records.append(self._undelivered.popleft()[1])
        if self._turn is not None:
            self._turn.note_handled(records)
        self.delivered += sum(not record.is_erased for record in records)
