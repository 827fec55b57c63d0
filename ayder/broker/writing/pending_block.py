"""Group commit: collects commands in a *block*, which becomes one log entry, and delivers their results afterwards.

A block is two parallel lists: its commands, and their *waiters*. A waiter is an object that receives a command's result, usually
to respond to a client. A command's *position* is its index in both lists, and in the list of results.

The most common command is a *run*, which appends consecutive records to one partition. A partition is identified by its ``uid``,
``topic_id << 16 | partition``. Most requests carry only one record, so an ``OpenRun`` collects the records of many requests. For
example, a record for partition A, a record for B, another record for A and a topic creation make this block::

    position  command                  waiters
    0         OpenRun(A), two records  [first, third]
    1         OpenRun(B), one record   [second]
    2         (tag, body)              fourth

If the run at position 0 is appended at offset 70, the first waiter is given offset 70, and the third offset 71.

The methods of ``PendingBlock`` appear in the order of a block's life, which ``proposals.py`` drives:

1. **Adding.** The ``add_`` methods collect commands while the previous block is being written.
2. **Preparing.** Just before the block is proposed to Raft, the leader chooses the format of records that have idempotency keys,
   and removes data that must not enter the log.
3. **Encoding.** ``encode`` returns the payload of the log entry. From then on, only the waiters are needed.
4. **Notifying.** ``complete`` delivers the results once the entry is applied. ``fail`` and ``expire`` deliver errors. An *early*
   waiter, one whose request has ``ack=leader``, can be notified sooner: as soon as the entry is on this node's disk.

Other terms:

* A *retry* is a request with the same idempotency key as an earlier one, its *original*. It must get the original's result.
* A *retry identity* is a digest of a request's body, followed by its idempotency key.
* An *erasure* is a command that removes stored data for good. The block must not write such data to the log again.

The methods that add records run for each request. They repeat a few lines, because a shared function would cost a call.

Invariants: the records that one caller adds to a partition keep their order. Each waiter receives its own result exactly
once. If its callback raises, ``failed`` is called in addition, and the other waiters are not affected.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

import attrs
import msgspec

from ayder.broker.state.machine import Appended, Result
from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.erased_copies import Copy, without_erased
from ayder.model.callbacks import UNGUARDED, CallbackGuard
from ayder.model.commands import (
    BLOCK_HEADER_BYTES,
    COMMAND_HEADER_BYTES,
    KV_CLOCK_TICK,
    KV_TAGS,
    RECORD_KEYS,
    RUN,
    BatchHead,
    Command,
    CreateTopic,
    DeleteTopic,
    Guard,
    ResultWaiter,
    StreamStep,
    encode_block,
    encode_command,
)
from ayder.model.erasure import Erasure
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.runs import RUN_HEADER_BYTES, encode_fields, encode_one, has_retry_identity, peek_run

Encoded = tuple[int, bytes | bytearray]
"""An encoded command: the *tag* that identifies its type, and its body. A ``bytearray`` body may change until ``encode``."""
WriteId = tuple[int | None, bytes]
"""Identifies a write and its retries. For records, it is ``(partition uid, idempotency key)``.

For a KV write, it is ``(None, the encoded namespace and idempotency key)``.
"""

NO_DEADLINE_NS = 1 << 63
_NO_OP: Encoded = (KV_CLOCK_TICK, b"")
"""A command that writes nothing. It takes the place of a retry that must not enter the log."""

# These instances are never submitted. They are encoded only to obtain the tags of their types.
_UNPREDICTABLE_COMMANDS = (DeleteTopic(""), BatchHead(0, b"", 1), StreamStep("", 0, 0, {}, b"", 0), Guard((), 0))
_UNPREDICTABLE_TAGS = frozenset(encode_command(command)[0] for command in _UNPREDICTABLE_COMMANDS) | {RECORD_KEYS}
"""The tags of the commands that can cause later records to be skipped or rejected, which makes their offsets unpredictable."""

_FIELDS_PER_RECORD = 3
"""A record's value, key and encoded headers."""
_VALUE_OVERHEAD_BYTES = 4
"""The space that a run needs for the end position of a record's value."""
_KEYED_OVERHEAD_BYTES = 12
"""The space that a run needs for the end positions of a record's value, key and headers."""
_RUN_OVERHEAD_BYTES = COMMAND_HEADER_BYTES + RUN_HEADER_BYTES


class AppendWaiter(Protocol):
    """Receives the outcome of appending one run."""

    deadline_ns: int
    """Time on the monotonic clock after which the waiter fails with ``commit_timeout``."""
    done: bool
    """The block sets this just before it notifies the waiter, so that it never does so again."""
    early: bool
    """True for ``ack=leader``: call ``written`` instead of ``appended`` if the offset can be predicted before the commit."""

    def written(self, base_offset: int, count: int, log_index: int) -> None:
        """Report that the records are on the local disk and will get these offsets unless leadership changes first."""

    def appended(self, base_offset: int, count: int, log_index: int, duplicate: bool) -> None:
        """Report that the records are durable and readable at these offsets."""

    def failed(self, error: AyderError) -> None:
        """Report that the records were rejected or that their outcome is unknown. The error says which."""


class SharedWaiter(AppendWaiter, Protocol):
    """One waiter for several consecutive records, each of which has an idempotency key."""

    def split(self) -> Sequence[AppendWaiter]:
        """Return a waiter for each record, to be notified instead of this one, because some of the records may be retries."""


_CommandWaiters = list[AppendWaiter] | AppendWaiter | ResultWaiter
"""The recipients of one command's result:

* for an ``OpenRun``, a list with an ``AppendWaiter`` for each record;
* for an encoded run, one ``AppendWaiter``;
* for any other command, one ``ResultWaiter``, which has the methods ``applied`` and ``failed``;
* for a command whose result is discarded, an empty list.
"""


class OpenRun(msgspec.Struct, eq=False):
    """A run that is not encoded yet, so that more records can be added to it."""

    uid: int
    fields: list[bytes] = []
    """A flat list with three items for each record: ``[value, key, encoded headers, value, key, encoded headers, ...]``."""
    retry_identities: list[bytes] = []
    """One item for each record, or empty. Records with and without idempotency keys never share a run."""
    waiters: list[AppendWaiter] = []
    """One item for each record. A waiter for several records is repeated, and is notified only for the first."""
    shared_waiters: tuple[tuple[int, SharedWaiter], ...] = ()
    """Each ``SharedWaiter`` in ``waiters``, as (index of its first record, waiter). It must be split if the run is."""


@attrs.define(eq=False, repr=False)
class PendingBlock:
    """The commands of a future log entry, and their waiters."""

    callbacks: CallbackGuard = UNGUARDED
    """Handles an exception from a waiter: ``callbacks.raised`` reports it, and then fails that waiter with an internal error."""
    _commands: list[OpenRun | Encoded] = attrs.Factory(list)
    _waiters: list[_CommandWaiters] = attrs.Factory(list)
    _open_runs: dict[int, OpenRun] = attrs.Factory(dict)
    """For each partition uid, the run in ``_commands`` that the partition's next record may join."""
    requests: int = 0
    """The number of requests that wait for this block."""
    next_deadline_ns: int = NO_DEADLINE_NS
    """The earliest deadline of any waiter."""
    size_bytes: int = BLOCK_HEADER_BYTES
    """Approximate length of the encoded payload."""
    purpose: Purpose = Purpose.TRIM
    """The least purpose for which the block was admitted, which decides how much of the disk reserve it may use."""
    created_topics: tuple[str, ...] = ()
    """The names of the topics that the block creates, unless they exist."""
    deleted_topics: tuple[str, ...] = ()
    """The names of the topics that the block deletes."""

    # Filled while the block is prepared, and read by ``complete``.
    _retry_results: Mapping[int, Result] | None = None
    """The results for the retries that ``drop_retries`` replaced, by position."""
    _deferred_retries: tuple[tuple[range, Callable[[], Sequence[Result]]], ...] = ()
    """The retries that ``defer_retry`` replaced, each as (its positions, the function that returns its results)."""

    # Filled by ``add_guarded``, and read by ``drop_erased_copies``.
    _runs_with_copies: tuple[tuple[bytearray, Sequence[Copy]], ...] = ()
    """The runs that contain copies of stored records, each as (its body, which of its records are copies of what)."""

    # Needed to notify early waiters. ``encode`` fills all but the first.
    has_early_waiters: bool = False
    """Whether any waiter is early. A caller that adds such a waiter must set this."""
    _early_waiters: list[tuple[AppendWaiter, int, int, int]] = attrs.Factory(list)
    """Each as (waiter, partition uid, number of earlier records for that partition in this block, number of its own records)."""
    has_predictable_offsets: bool = True
    """Whether every record is certain to be appended if its partition exists, so that offsets are known before the commit."""
    record_counts: dict[int, int] = attrs.Factory(dict)
    """The number of records for each partition uid. It is complete only if ``has_predictable_offsets`` is true."""

    # ``Proposals`` uses these four to decide which commands the block may take.
    counted_bytes: int = BLOCK_HEADER_BYTES
    """The part of ``size_bytes`` that is already included in the total size of the write queue."""
    capacity_bytes: int = 0
    """The ``size_bytes`` up to which callers may add records without asking ``Proposals`` whether there is space."""
    is_fence: bool = False
    """Whether the block takes no more commands, and is applied before the next is proposed. An erasure needs this."""
    erased_topic_ids: tuple[int, ...] = ()
    """If the block ends with an erasure, the topics from which that removes records."""

    # The leader fills these two while it prepares the block, so that it can recognise retries in the blocks that follow.
    idempotency_keys: set[bytes] = attrs.Factory(set)
    """The idempotency keys of the block's records, in any partition (``shared_runs.py``)."""
    large_writes: set[WriteId] = attrs.Factory(set)
    """The block's large writes that have idempotency keys (``large_retries.py``)."""

    def __bool__(self) -> bool:
        return bool(self._commands)

    # -- 1. adding: records -----------------------------------------------------------------------------------------
    def add_value(
        self, topic_id: int, partition: int, value: bytes, waiter: AppendWaiter, key: bytes = b"", headers: bytes = b""
    ) -> None:
        """Add one record to its partition's open run. ``headers`` are already encoded."""
        uid = topic_id << 16 | partition
        run = self._open_runs.get(uid)
        if run is None or run.retry_identities:  # records with and without idempotency keys never share a run
            run = self._begin_run(uid)
        run.fields += (value, key, headers)
        run.waiters.append(waiter)
        self.requests += 1
        if key or headers:
            self.size_bytes += len(value) + len(key) + len(headers) + _KEYED_OVERHEAD_BYTES
        else:
            self.size_bytes += len(value) + _VALUE_OVERHEAD_BYTES
        if waiter.deadline_ns < self.next_deadline_ns:
            self.next_deadline_ns = waiter.deadline_ns

    def add_values(self, uid: int, fields: list[bytes], waiter: AppendWaiter) -> None:
        """Add several records, laid out as in ``OpenRun.fields``. They share a waiter, which gets the first one's offset."""
        count = len(fields) // _FIELDS_PER_RECORD
        run = self._open_runs.get(uid)
        if run is None or run.retry_identities:
            run = self._begin_run(uid)
        run.fields += fields
        run.waiters += [waiter] * count
        self.requests += count
        self.size_bytes += sum(map(len, fields)) + count * _KEYED_OVERHEAD_BYTES
        if waiter.deadline_ns < self.next_deadline_ns:
            self.next_deadline_ns = waiter.deadline_ns

    def add_idempotent_value(
        self, uid: int, value: bytes, waiter: AppendWaiter, key: bytes, headers: bytes, retry_identity: bytes
    ) -> None:
        """Like ``add_value``, for a record with an idempotency key."""
        run = self._open_runs.get(uid)
        if run is None or not run.retry_identities:
            run = self._begin_run(uid)
        else:
            self.size_bytes += _RUN_OVERHEAD_BYTES  # in case the run is later split into one run per record
        run.fields += (value, key, headers)
        run.retry_identities.append(retry_identity)
        run.waiters.append(waiter)
        self.requests += 1
        self.size_bytes += len(value) + len(key) + len(headers) + len(retry_identity) + _KEYED_OVERHEAD_BYTES
        if waiter.deadline_ns < self.next_deadline_ns:
            self.next_deadline_ns = waiter.deadline_ns

    def add_idempotent_values(self, uid: int, fields: list[bytes], retry_identities: list[bytes], waiter: SharedWaiter) -> None:
        """Like ``add_values``, for records that have an idempotency key each."""
        count = len(retry_identities)
        run = self._open_runs.get(uid)
        if run is None or not run.retry_identities:
            run = self._begin_run(uid)
        if count > 1:
            first_record = len(run.waiters)
            run.shared_waiters += ((first_record, waiter),)
        run.fields += fields
        run.retry_identities += retry_identities
        run.waiters += [waiter] * count
        self.requests += count
        data_bytes = len(b"".join(fields + retry_identities))
        self.size_bytes += data_bytes + count * (_KEYED_OVERHEAD_BYTES + _RUN_OVERHEAD_BYTES)
        if waiter.deadline_ns < self.next_deadline_ns:
            self.next_deadline_ns = waiter.deadline_ns

    def _begin_run(self, uid: int) -> OpenRun:
        """Add an empty run to the block, and make it the open run of its partition."""
        run = self._open_runs[uid] = OpenRun(uid)
        self._commands.append(run)
        self._waiters.append(run.waiters)  # the same list, so it grows with the run
        self.size_bytes += _RUN_OVERHEAD_BYTES
        return run

    def add_run(self, uid: int, run: bytes, waiter: AppendWaiter) -> None:
        """Add a run that the caller has already encoded. One waiter receives the result for all its records."""
        # Close the partition's open run. A later record that joined it would overtake the records of this one.
        if self._open_runs:
            self._open_runs.pop(uid, None)
        self._add_with_waiter((RUN, run), waiter)

    def add_batch(self, runs: Sequence[tuple[int, bytes]], waiters: Sequence[AppendWaiter], retry_identity: bytes) -> None:
        """Add one request's records for several partitions. ``runs`` are (partition uid, encoded run), with one waiter each.

        If the request has an idempotency key, a ``BatchHead`` command precedes the runs, so that a retry appends none of them.
        Otherwise ``retry_identity`` is empty.
        """
        if retry_identity:
            first_uid = runs[0][0]  # the first partition remembers the idempotency key for the whole batch
            tag, body = encode_command(BatchHead(first_uid, retry_identity, len(runs)))
            self._add_without_waiter(tag, body)
        for (uid, run), waiter in zip(runs, waiters, strict=True):
            self.add_run(uid, run, waiter)

    # -- 1. adding: other commands ----------------------------------------------------------------------------------
    def add_command(self, command: Command, waiter: ResultWaiter) -> None:
        """Add a control command, such as the creation of a topic."""
        self._open_runs.clear()  # otherwise later records would join an earlier run, and overtake this command
        if isinstance(command, CreateTopic):
            self.created_topics += (command.name,)
        elif isinstance(command, DeleteTopic):
            self.deleted_topics += (command.name,)
        self._add_with_waiter(encode_command(command), waiter)

    def add_encoded(self, tag: int, body: bytes | bytearray, waiter: ResultWaiter | None) -> None:
        """Add an encoded command that adds no records, such as a KV write. Without a waiter, its result is discarded."""
        if waiter is None:
            self._add_without_waiter(tag, body)
        else:
            self._add_with_waiter((tag, body), waiter)

    def add_step(self, leading: tuple[int, bytes], dependents: Sequence[Encoded], waiter: ResultWaiter) -> None:
        """Add a *step*: a group of commands that take effect together. Only the result of ``leading`` goes to the waiter.

        There are two kinds of step:

        * ``leading`` is a check, and the state machine skips ``dependents`` if it fails. The check is either a ``Guard``, which
          lists conditions, or a ``StreamStep``, which records the progress of a continuous query.
        * The commands are those of a transaction whose conditions the leader has already checked.
        """
        self._open_runs.clear()  # as in ``add_command``
        self._add_with_waiter(leading, waiter)
        for tag, body in dependents:
            self._add_without_waiter(tag, body)

    def add_guarded(
        self,
        guard: Guard,
        dependents: Sequence[Encoded],
        waiter: ResultWaiter,
        copies: Mapping[int, Sequence[Copy]] | None = None,
    ) -> None:
        """Add a step whose ``dependents`` take effect only if the conditions of ``guard`` hold. The waiter learns if they did.

        A run among the dependents may contain copies of stored records, as when a queue moves records to its dead-letter topic.
        ``copies`` maps the index of such a run in ``dependents`` to a description of those records, for ``drop_erased_copies``.
        """
        assert len(dependents) == guard.guarded, guard  # the number of commands to skip if a condition fails
        assert not any(tag in KV_TAGS for tag, _ in dependents), guard

        dependents = list(dependents)
        for index, copied_records in (copies or {}).items():
            _, body = dependents[index]
            run = bytearray(body)  # mutable, so that ``drop_erased_copies`` can rewrite it in place
            dependents[index] = (RUN, run)
            self._runs_with_copies += ((run, copied_records),)
        self.add_step(encode_command(guard), dependents, waiter)

    def add_first(self, commands: Sequence[Command]) -> None:
        """Insert commands before all others, which shifts their positions. The new commands' results are discarded."""
        encoded = [encode_command(command) for command in commands]
        self._commands[:0] = encoded
        self._waiters[:0] = [[] for _ in encoded]
        self.size_bytes += sum(len(body) + COMMAND_HEADER_BYTES for _, body in encoded)

    def _add_without_waiter(self, tag: int, body: bytes | bytearray) -> None:
        self._commands.append((tag, body))
        self._waiters.append([])
        self.size_bytes += len(body) + COMMAND_HEADER_BYTES

    def _add_with_waiter(self, command: Encoded, waiter: AppendWaiter | ResultWaiter) -> None:
        self._commands.append(command)
        self._waiters.append(waiter)
        self.requests += 1
        self.size_bytes += len(command[1]) + COMMAND_HEADER_BYTES
        if waiter.deadline_ns < self.next_deadline_ns:
            self.next_deadline_ns = waiter.deadline_ns

    # -- 2. preparing -----------------------------------------------------------------------------------------------
    @property
    def commands(self) -> Sequence[OpenRun | Encoded]:
        return self._commands

    def settle_idempotent_runs(self, record_keys: Mapping[int, bytes]) -> None:
        """Put each ``OpenRun`` whose records have idempotency keys in one of two forms.

        The state machine appends or skips a run as a whole, so a run must not mix retries with new records:

        * If the caller has found that all its keys are new, the run stays whole. ``record_keys`` then maps its position to the
          body of a ``RECORD_KEYS`` command. That command is inserted before the run, and makes the state machine store the keys.
        * Otherwise the run is split into one encoded run for each record, each with its own retry identity.

        This changes positions, so it must come before ``drop_retries`` and ``defer_retry``. No records may be added afterwards.
        """
        if not self.idempotency_keys:
            return

        # Rebuild both lists.
        commands = self._commands
        waiters = self._waiters
        self._commands = []
        self._waiters = []
        for position, (command, waiter) in enumerate(zip(commands, waiters, strict=True)):
            if not isinstance(command, OpenRun) or not command.retry_identities:
                # The command is not such a run, so it stays as it is.
                self._commands.append(command)
                self._waiters.append(waiter)
            elif keys_body := record_keys.get(position):
                # Keep the run whole. The inserted command has no waiter.
                self._commands += ((RECORD_KEYS, keys_body), command)
                self._waiters += ([], waiter)
            else:
                # Split the run.
                topic_id = command.uid >> 16
                partition = command.uid & 0xFFFF
                fields = iter(command.fields)
                for retry_identity in command.retry_identities:
                    value = next(fields)
                    key = next(fields)
                    headers = next(fields)
                    run = encode_one(topic_id, partition, value, key, headers, retry_identity)
                    self._commands.append((RUN, run))

                # Each record now has a result of its own, and so needs a waiter of its own.
                for first_record, shared_waiter in command.shared_waiters:
                    separate_waiters = shared_waiter.split()
                    command.waiters[first_record : first_record + len(separate_waiters)] = separate_waiters
                self._waiters += command.waiters

    def drop_retries(self, results: Mapping[int, Result]) -> None:
        """Replace retries with no-ops, so that their data stays out of the log.

        ``results`` maps the position of each to the result of its original, which ``complete`` will deliver.
        """
        earlier_results = self._retry_results or {}
        self._retry_results = {**earlier_results, **results}
        self._replace_with_noops(results.keys())

    def defer_retry(self, positions: range, results: Callable[[], Sequence[Result]]) -> None:
        """Like ``drop_retries``, for one retry whose original has not been applied yet, and so has no result.

        ``complete`` calls ``results``, which must then return one result for each of the ``positions``.
        """
        self._deferred_retries += ((positions, results),)
        self._replace_with_noops(positions)

    def _replace_with_noops(self, positions: Collection[int]) -> None:
        # The commands are replaced and not removed, because results are matched to waiters by position.
        self.size_bytes -= self.size_of(positions)
        for position in positions:
            self._commands[position] = _NO_OP

    def size_of(self, positions: Collection[int]) -> int:
        """Return the total size of the bodies of the encoded commands at these positions."""
        commands = [self._commands[position] for position in positions]
        return sum(len(command[1]) for command in commands if not isinstance(command, OpenRun))

    def is_awaited(self, position: int) -> bool:
        """Return whether a command's result goes to a waiter."""
        return self._waiters[position] != []

    def drop_erased_copies(self, erasures: Sequence[Erasure]) -> None:
        """Empty each copied record whose source was removed by one of the ``erasures``, or the copy would restore its data."""
        for run, copies in self._runs_with_copies:
            run[:] = without_erased(bytes(run), copies, erasures)

    # -- 3. encoding ------------------------------------------------------------------------------------------------
    def encode(self) -> bytes:
        """Return the payload of the log entry."""
        self._predict_offsets()
        encoded: list[Encoded] = []
        for command in self._commands:
            if isinstance(command, OpenRun):
                topic_id = command.uid >> 16
                partition = command.uid & 0xFFFF
                encoded.append((RUN, encode_fields(topic_id, partition, command.fields)))
            else:
                encoded.append(command)
        return encode_block(encoded)

    def _predict_offsets(self) -> None:
        """Work out where each early waiter's records lie among the block's records for their partition.

        This fills ``record_counts`` and ``_early_waiters``. It stops at the first command that makes offsets unpredictable.
        """
        counts = self.record_counts
        for command, waiters in zip(self._commands, self._waiters, strict=True):
            if isinstance(command, OpenRun):
                uid = command.uid
                count = len(command.waiters)
            else:
                tag, body = command
                if tag == RUN and not has_retry_identity(body):
                    uid, count, _ = peek_run(body)
                elif tag == RUN or tag in _UNPREDICTABLE_TAGS:
                    # A run with an idempotency key may be a retry, which appends nothing. Only applying it will tell, so an
                    # early response could name offsets that its records never get.
                    self.has_predictable_offsets = False
                    return
                else:
                    continue  # the command does not affect offsets

            earlier_records = counts.get(uid, 0)
            counts[uid] = earlier_records + count
            if self.has_early_waiters:
                self._note_early_waiters(waiters, uid, earlier_records, count)

    def _note_early_waiters(self, waiters: _CommandWaiters, uid: int, earlier_records: int, count: int) -> None:
        """Remember the early waiters of a run of ``count`` records. ``earlier_records`` of its partition precede it here."""
        if isinstance(waiters, list):  # an ``OpenRun``, with a waiter for each record
            numbered = enumerate(waiters, earlier_records)
            self._early_waiters += [(waiter, uid, preceding, 1) for preceding, waiter in numbered if waiter.early]
        elif waiters.early:  # type: ignore[union-attr]  # an encoded run, which has one ``AppendWaiter``
            self._early_waiters.append((waiters, uid, earlier_records, count))  # type: ignore[arg-type]

    def discard_commands(self) -> None:
        """Free the memory of the commands, which are encoded or have failed. The waiters are kept."""
        self.capacity_bytes = 0  # no more records may be added
        self._commands.clear()
        self._runs_with_copies = ()
        self._open_runs.clear()

    # -- 4. notifying -----------------------------------------------------------------------------------------------
    def notify_written(self, next_offsets: Callable[[int], int | None], log_index: int) -> None:
        """Tell the early waiters that the block is on this node's disk, and which offsets their records are going to get.

        ``next_offsets(uid)`` returns the offset that the partition's first record in this block will get. It returns ``None`` if
        the partition does not exist, and its waiters are then left to ``complete``.
        """
        for waiter, uid, earlier_records, count in self._early_waiters:
            first_offset = next_offsets(uid)
            if first_offset is not None and not waiter.done:
                waiter.done = True
                try:
                    waiter.written(first_offset + earlier_records, count, log_index)
                except Exception as error:
                    self.callbacks.raised(error, waiter.failed)
        self._early_waiters.clear()

    def complete(self, results: Sequence[Result], log_index: int) -> None:
        """Deliver the ``results``, one for each command, after the block has been applied as the entry at ``log_index``."""
        assert len(results) == len(self._waiters), (len(results), len(self._waiters))

        # A retry that was replaced with a no-op gets the result of its original, and not that of the no-op.
        if self._retry_results or self._deferred_retries:
            retry_results = dict(self._retry_results or {})
            for positions, look_up in self._deferred_retries:
                retry_results.update(zip(positions, look_up(), strict=True))
            results = [retry_results.get(position, result) for position, result in enumerate(results)]

        for result, waiter in zip(results, self._waiters, strict=True):
            if isinstance(waiter, list):
                if waiter:  # the list of an ``OpenRun``; an empty one means that the result is discarded
                    _complete_open_run(result, waiter, log_index, self.callbacks)
            elif not waiter.done:  # it may have timed out, or have been notified early
                waiter.done = True
                try:
                    # The type of the result shows the type of the waiter, which the type checker cannot know.
                    if isinstance(result, Appended):
                        base_offset, count, original_log_index, duplicate = result
                        waiter.appended(base_offset, count, original_log_index, duplicate)  # type: ignore[union-attr]
                    elif isinstance(result, AyderError):
                        waiter.failed(result)
                    else:
                        waiter.applied(result, log_index)  # type: ignore[union-attr]
                except Exception as error:
                    self.callbacks.raised(error, waiter.failed)

    def fail(self, error: AyderError) -> None:
        """Fail every waiter with the same error, because the block was not applied or its outcome is unknown."""
        self.discard_commands()
        for waiter in self._all_waiters():
            if not waiter.done:
                waiter.done = True
                self.callbacks.fail(waiter.failed, error)

    def expire(self, now_ns: int) -> None:
        """Fail waiters that are past their deadline with an unknown outcome. The block itself may still be committed."""
        if now_ns < self.next_deadline_ns:
            return
        self.next_deadline_ns = NO_DEADLINE_NS
        for waiter in self._all_waiters():
            if waiter.done:
                continue
            if waiter.deadline_ns <= now_ns:
                waiter.done = True
                reason = "the write was not committed in time but may still be; it is safe to retry with an idempotency key"
                self.callbacks.fail(waiter.failed, AyderError(ErrorCode.COMMIT_TIMEOUT, reason))
            else:
                self.next_deadline_ns = min(self.next_deadline_ns, waiter.deadline_ns)

    def _all_waiters(self) -> list[AppendWaiter | ResultWaiter]:
        """Return the waiters of all commands as one flat list."""
        flat: list[AppendWaiter | ResultWaiter] = []
        for waiter in self._waiters:
            if isinstance(waiter, list):
                flat.extend(waiter)
            else:
                flat.append(waiter)
        return flat


def _complete_open_run(result: Result, waiters: list[AppendWaiter], log_index: int, callbacks: CallbackGuard) -> None:
    """Deliver the result of an ``OpenRun``, giving each waiter the offset of its own record."""
    if isinstance(result, AyderError):
        for waiter in waiters:
            if not waiter.done:
                waiter.done = True
                callbacks.fail(waiter.failed, result)
        return

    assert isinstance(result, Appended), result
    assert result.count == len(waiters), result
    offset = result.base_offset
    for waiter in waiters:
        if not waiter.done:
            waiter.done = True
            try:
                waiter.appended(offset, 1, log_index, False)  # one record, which is not a duplicate
            except Exception as error:
                callbacks.raised(error, waiter.failed)
        offset += 1
