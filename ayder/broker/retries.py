"""Keeps a retry from writing its payload to the log again, because the original may have been erased since (ADR 0040).

Before the leader proposes a block (the commands of one log entry), it looks up the idempotency keys in the applied state. A
command with a known key is replaced by a clock tick, which has no effect, and its waiter gets the original result when the block
is applied. The response therefore waits for a commit, like any other.

This matters only if an erasure lies between the original and the retry. Nothing is proposed while an erasure is unapplied
(``Proposals.fence``), so such an original is in the applied state. Any other retry may enter the log, where the state machine
detects it and a later erasure removes it along with the original.

The lookup is skipped for a partition or KV namespace that remembers only keys from after the *horizon*: the latest erasure, or
the start of this leadership if that is later. The latter covers a log restored from an archive, which need not contain the
erasures that were applied to it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ayder.broker.pending_block import Encoded, OpenRun
from ayder.broker.state.machine import BatchChecked, Result, StateMachine, batch_duplicate_result, duplicate_result
from ayder.broker.state.partition import Seen
from ayder.kv.backend import KvDamaged
from ayder.kv.idempotency import namespace_of_once, oldest_index, repeated_result
from ayder.model.commands import BATCH_HEAD, KV_ONCE, RUN, BatchHead, decode_command
from ayder.model.entries import LogIndex
from ayder.model.runs import DIGEST_BYTES, RUN_HEADER_BYTES, peek_producer

_LOOKUPS_PER_CHECK: Final = 256
"""Number of lookups in an idempotency window after which its oldest key is compared with the horizon again."""
_MAX_WINDOWS: Final = 100_000
"""Maximum size of ``Retries._lookups``, which would otherwise keep every deleted partition and namespace."""
_ALL_RECENT: Final = -1
"""Marks an idempotency window whose keys are all from after the horizon."""


class Retries:
    """Finds the retries in the blocks that one node proposes."""

    def __init__(self, state: StateMachine) -> None:
        self._state = state
        self._horizon: LogIndex | None = None
        self._lookups: dict[int | bytes, int] = {}
        """The number of lookups in each idempotency window (by partition uid or namespace), or ``_ALL_RECENT``."""

    def move_horizon(self) -> None:
        """Assume that any write applied before the next proposal may have been erased, so that its retries are looked up."""
        self._horizon = None
        self._lookups.clear()

    def results(self, commands: Sequence[OpenRun | Encoded], now_ms: int) -> dict[int, Result]:
        """Return the results of the retries that must not enter the log, by position. ``now_ms`` is the log time."""
        if self._horizon is None:
            self._horizon = self._state.applied_index
        results: dict[int, Result] = {}
        lookups = self._lookups
        for at, command in enumerate(commands):
            if isinstance(command, OpenRun):
                continue
            tag, body = command
            if tag == RUN:
                uid, length = peek_producer(body)
                if length and lookups.get(uid) != _ALL_RECENT:
                    producer = bytes(body[RUN_HEADER_BYTES : RUN_HEADER_BYTES + length])
                    if (first := self._first_use(uid, producer, now_ms)) is not None:
                        results[at] = duplicate_result(first, producer[:DIGEST_BYTES])
            elif tag == BATCH_HEAD:
                results.update(enumerate(self._batch_results(bytes(body), now_ms), at))
            elif tag == KV_ONCE and (result := self._kv_result(body, now_ms)) is not None:
                results[at] = result
        return results

    def _kv_result(self, body: bytes | bytearray, now_ms: int) -> Result | None:
        """Return the result of a repeated KV write, or ``None`` if the write may enter the log."""
        try:
            if self._needs_lookup(namespace_of_once(body)):
                return repeated_result(self._state.kv, bytes(body), now_ms)
        except KvDamaged:
            pass  # applying the command reports the damage
        return None

    def _batch_results(self, body: bytes, now_ms: int) -> list[Result]:
        """Return the results of a repeated batch's header and runs, or nothing if the batch may enter the log."""
        head = decode_command(BATCH_HEAD, body)
        assert isinstance(head, BatchHead), head
        first = self._first_use(head.uid, head.producer, now_ms)
        if first is None:
            return []
        return [BatchChecked(True), *(batch_duplicate_result(first, head, number) for number in range(head.runs))]

    def _first_use(self, uid: int, producer: bytes, now_ms: int) -> Seen | None:
        partition = self._state.catalogue.partition(uid)
        if partition is None or not self._needs_lookup(uid):
            return None
        return partition.window.find(producer[DIGEST_BYTES:], now_ms)

    def _needs_lookup(self, window: int | bytes) -> bool:
        """Return whether a partition or KV namespace may hold an idempotency key of an erased write. Raises ``KvDamaged``."""
        count = self._lookups.get(window, 0)
        if count == _ALL_RECENT:
            return False
        if len(self._lookups) >= _MAX_WINDOWS:
            self._lookups.clear()
        needed = count % _LOOKUPS_PER_CHECK > 0 or self._has_older_key(window)
        self._lookups[window] = count + 1 if needed else _ALL_RECENT
        return needed

    def _has_older_key(self, window: int | bytes) -> bool:
        if isinstance(window, bytes):
            index = oldest_index(self._state.kv, window)
        else:
            partition = self._state.catalogue.partition(window)
            index = None if partition is None else partition.window.oldest_index()
        return index is not None and self._horizon is not None and index <= self._horizon
