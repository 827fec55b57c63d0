"""Implements ``ayder produce --once NAME``.

A *produce run* is one execution of the command: a ``ProduceOnceRun`` with the flag, and a plain ``ProduceRun`` without it.

A rerun is safe in two ways. Each request's idempotency key is derived from the name and from a ``RequestId``, its position in the
input, so the node recognises a request that an earlier run sent. In addition, a *journal* in the KV store has the count and
digest of the stored records. A rerun checks that its input starts with those records, and skips them.

Before a request is sent, ``Journal.begin`` saves it as *pending*. Its outcome, *stored* or *rejected*, is saved with the next
request or at the end of the run. A rerun repeats a pending request with the same records and idempotency key, so those records
are stored exactly once.

If an earlier run's input ended in the middle of a line, that *fragment* has been stored as a record. A rerun recognises it as a
prefix of the complete line, and sends that line as a new record.
"""

from __future__ import annotations

import os
import re
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Any, Final, NamedTuple

from ayder.cli.exit_codes import REFUSED, CommandExit, UsageError
from ayder.cli.output.progress import amount, records_text, say
from ayder.cli.parsing.record_input import Batch, RecordForm
from ayder.cli.remote.checkpoints import Checkpoint
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call
from ayder.cli.runner import Options
from ayder.client import AyderError, Forbidden, Refused
from ayder.formats.json_documents import is_unfinished

NAMESPACE: Final = "ayder-once"
SPLIT_AFTER: Final = ("payload_too_large", "request_timeout", "idempotency_key_reused")
"""The error codes after which a batch is split in half and sent again.

The first part has the same idempotency key as the whole, so a reused key can mean that an earlier run split the batch, under a
lower size limit. Splitting it in the same way lets the node recognise the parts as duplicates.
"""
_LINGER_MS: Final = 5
_TTL_MS: Final = 7 * 86_400_000
"""The default of ``topics.idempotency_window_ms``, so that the saved progress expires with its idempotency keys."""
_ROW_ENDING: Final = re.compile(rb'(?:null|")?\}\Z')


class RequestId(NamedTuple):
    """Identifies a request by the number of its batch.

    If the batch was split into several requests, ``skipped`` is the number of its records that precede this request.
    """

    batch: int
    skipped: int = 0

    def key(self, name: str) -> str:
        """Return the request's idempotency key."""
        return f"{name}-{self.batch}" + (f"+{self.skipped}" if self.skipped else "")


class ProduceRun:
    """A run that sends all its input, and remembers nothing."""

    resume_hint = ""
    """The text to add to the count of stored records after an interruption."""

    def __init__(self, node: Node, options: Options, form: RecordForm) -> None:
        self._node = node
        self._options = options
        self._form = form

    @contextmanager
    def sending_input(self) -> Iterator[None]:
        """Enclose the reading and sending of all batches."""
        yield

    def linger_s(self) -> float | None:
        """Return how long a partial batch waits for more input, or ``None`` if it waits until the input ends."""
        linger_ms: int = _LINGER_MS if self._options.linger is None else self._options.linger
        return linger_ms / 1000

    def requests(self, batches: Iterator[Batch], count_skipped: Callable[[int], None]) -> Iterator[tuple[Batch, RequestId]]:
        """Yield the batches to send, and pass the number of any other records to ``count_skipped``."""
        for number, batch in enumerate(batches, 1):
            yield batch, RequestId(number)

    @contextmanager
    def sending_part(self, part: Batch, request: RequestId) -> Iterator[None]:
        """Enclose the request for a batch, or for a part of one."""
        yield

    def identified(self, call: Call, request: RequestId) -> Call:
        """Return the call with its idempotency key, unless a random one will do."""
        return call

    def check_single(self, response: dict[str, Any]) -> None:
        """Raise ``CommandExit`` if the response to a single record does not mean that this record is stored."""

    def explained(self, rejection: Refused, request: RequestId) -> Exception:
        return rejection

    def describe_duplicates(self, duplicates: int, count: int) -> str:
        """Return what to add to the summary. Duplicates that are only this run's own retries are not mentioned."""
        return ""


class ProduceOnceRun(ProduceRun):
    """A run that stores only what earlier runs with its name have not."""

    resume_hint = "; run the command again to resume"
    _journal: Journal | None = None
    _may_be_stored = False
    """Whether an earlier run sent the current batch, and never learned the outcome."""

    @contextmanager
    def sending_input(self) -> Iterator[None]:
        journal = self._journal = None if self._options.curl else self._open_journal()
        if journal is None:
            yield
            return
        try:
            yield
        except (Refused, CommandExit, ValueError):  # The node is still reachable, so save the last request's outcome.
            with suppress(AyderError, CommandExit):
                journal.save_if_changed()
            raise
        journal.save()

    def _open_journal(self) -> Journal | None:
        try:
            return Journal(self._node, self._options.topic, self._options.once, self._form, is_csv=self._options.csv)
        except Forbidden as error:
            if error.code == "unauthorized":
                raise
        if not self._options.quiet:
            say(f"the token lacks the scope kv:{NAMESPACE}, so a rerun with --once is safe only with exactly the same input")
        if self._options.linger is not None:
            say(f"--linger is ignored, because without the scope kv:{NAMESPACE} a rerun with --once must form the same batches")
        return None

    def linger_s(self) -> float | None:
        """Have no time limit by default, and accept ``--linger`` only if there is a journal.

        A limit makes the batches depend on timing, but idempotency keys protect only a rerun that forms the same batches.
        """
        if self._options.linger is None or self._journal is None:
            return None
        return super().linger_s()

    def requests(self, batches: Iterator[Batch], count_skipped: Callable[[int], None]) -> Iterator[tuple[Batch, RequestId]]:
        if not self._options.curl and not self._options.lines:
            batches = complete_records(batches)
        if self._journal is None:
            yield from super().requests(batches, count_skipped)
            return
        for batch, request, may_be_stored in self._journal.resume(batches):
            self._journal.report_skipped(count_skipped)
            self._may_be_stored = may_be_stored
            yield batch, request
        self._journal.report_skipped(count_skipped)

    @contextmanager
    def sending_part(self, part: Batch, request: RequestId) -> Iterator[None]:
        if self._journal is None:
            yield
            return
        self._journal.begin(part, request)
        try:
            yield
        except Refused as rejection:
            # A rejection normally proves that the records are not stored. A missing permission, a size limit or a reused key
            # does not rule out that an earlier run stored them, so in those cases the request has to remain pending.
            stays_pending = self._may_be_stored and (isinstance(rejection, Forbidden) or rejection.code in SPLIT_AFTER)
            if not stays_pending:
                self._journal.rejected(request)
            raise
        self._journal.stored(part)

    def identified(self, call: Call, request: RequestId) -> Call:
        return call._replace(headers={**call.headers, "Idempotency-Key": request.key(self._options.once)})

    def check_single(self, response: dict[str, Any]) -> None:
        if response.get("duplicate") and self._has_another_key(response):
            raise changed_input("in the record's key")

    def _has_another_key(self, response: dict[str, Any]) -> bool:
        """Return whether the record that the node reported as a duplicate has a different record key than the one just sent.

        The node does not notice this, because it compares only the value when a single-record request is repeated.
        """
        topic = self._options.topic
        partition = response["partition"]
        offset = response["offset"]
        try:
            page = self._node.get("broker", "topics", topic, partition, "records", offset=offset, limit=1, encoding="b64")
        except Refused:  # The token may not read the topic, or retention has deleted the record.
            return False
        keys = [b64decode(message.get("key_b64", "")) for message in page["messages"] if message["offset"] == offset]
        return any(key and key != os.fsencode(self._form.key) for key in keys)  # an erased record has no key

    def explained(self, rejection: Refused, request: RequestId) -> Exception:
        if rejection.code != "idempotency_key_reused":
            return rejection
        return changed_input(f"in request {request.batch}", is_csv=self._options.csv)

    def describe_duplicates(self, duplicates: int, count: int) -> str:
        if not duplicates:
            return ""
        return "; it was already stored" if count == 1 else f"; {amount(duplicates)} of them were already stored"


def start_run(node: Node, options: Options, form: RecordForm) -> ProduceRun:
    return ProduceOnceRun(node, options, form) if options.once else ProduceRun(node, options, form)


class _State(NamedTuple):
    """The journal's entry in the KV store. The field names are part of the stored format."""

    records: int = 0
    digest: str = ""
    """The digest of the options and of the first ``records`` records."""
    pending: int = 0
    """How many of these records, counted from the end, belong to a request whose outcome is unknown."""
    batch: int = 0
    """Together with ``skipped``, the ``RequestId`` of the last request."""
    skipped: int = 0
    fragment: int = 0
    """If the input ended without a line feed, the size in bytes of the last record, excluding ``ending``. Otherwise 0."""
    ending: str = ""
    """If that record is a CSV row converted to JSON, the closing characters that the conversion added, such as ``"}``."""


class Journal:
    """The progress of one ``--once`` name on one topic."""

    def __init__(self, node: Node, topic: str, name: str, form: RecordForm, *, is_csv: bool) -> None:
        import hashlib  # noqa: PLC0415  (slow to import, and only --once needs it)

        self._is_csv = is_csv
        key = f"{topic} {hashlib.sha256(os.fsencode(name)).hexdigest()[:32]}"
        self._checkpoint = Checkpoint(node, NAMESPACE, key, topic, _TTL_MS)
        loaded = self._checkpoint.loaded
        self._state = self._saved = _State(**{field: loaded[field] for field in _State._fields if field in loaded})
        options = form.key, form.separator, form.key_field, sorted(form.headers.items()), form.is_typed, form.partition
        self._hash = hashlib.sha256(ascii(options).encode())
        self._count = 0
        self.skipped = 0
        """The number of records that were not sent, because an earlier run is known to have stored them."""

    def resume(self, batches: Iterator[Batch]) -> Iterator[tuple[Batch, RequestId, bool]]:
        """Yield each batch that remains to be sent, its request, and whether an earlier run may have stored it.

        Raise ``CommandExit`` before the first one if the input does not start with the records of the earlier runs.
        """
        state = self._state
        if state.records:
            tail, batches = self._read_known(batches)
            sent = self._as_sent(tail)  # ``tail`` has the last known records as they are now, and ``sent`` as they were sent
            before_last = self._hash.copy()
            before_last.update(_joined(tail[:-1]))
            if state.pending:  # repeat the request whose outcome is unknown
                yield Batch(sent, self._count + 1, bool(state.fragment)), RequestId(state.batch, state.skipped), True
            else:
                self._advance(sent)
                self.skipped += len(sent)
            if sent != tail:  # The last record was stored as a fragment, so go back by one record and send the whole line.
                say(f"record {amount(state.records)} was cut off in an earlier run; that fragment stays in the topic")
                self._hash = before_last
                self._count = state.records - 1
                if not state.pending:
                    self.skipped -= 1
                rest = next(batches, None)
                again = Batch(tail[-1:], state.records, is_unterminated=rest is None)
                batches = chain([again], [] if rest is None else [rest], batches)
        for number, batch in enumerate(batches, state.batch + 1):
            yield batch, RequestId(number), False

    def report_skipped(self, count_skipped: Callable[[int], None]) -> None:
        """Pass on the number of records that were skipped since the last call, if there are any."""
        count = self.skipped
        self.skipped = 0
        if count > 0:
            count_skipped(count)

    def _read_known(self, batches: Iterator[Batch]) -> tuple[list[bytes], Iterator[Batch]]:
        """Read past the records that were sent before, and return ``(tail, remaining batches)``.

        ``tail`` has the records of the request whose outcome is unknown or, if there is no such request, the last record sent.
        """
        state = self._state
        tail = list[bytes]()
        tail_at = state.records - max(state.pending, 1)
        for batch in batches:
            known = batch.lines[: state.records - self._count - len(tail)]
            skipped = known[: tail_at - self._count]
            self._advance(skipped)
            self.skipped += len(skipped)
            tail += known[len(skipped) :]
            if self._count + len(tail) == state.records:
                rest = batch._replace(lines=batch.lines[len(known) :], first=state.records + 1)
                return tail, chain([rest] if rest.lines else [], batches)
        raise CommandExit(
            REFUSED,
            f"the input has only {records_text(self._count + len(tail))}, but an earlier run with this --once name sent "
            f"{amount(state.records)}; nothing was stored. Run the command again with the complete input",
        )

    def _as_sent(self, tail: list[bytes]) -> list[bytes]:
        """Return the records in ``tail`` as an earlier run sent them: the last is cut off if that run's input ended inside it.

        Raise ``CommandExit`` if the input so far differs from that run's.
        """
        sent = [*tail[:-1], tail[-1][: self._state.fragment or None] + self._state.ending.encode()]
        if self._digest_with(sent) != self._state.digest:
            raise changed_input(f"in the first {records_text(self._state.records)} or in the options", is_csv=self._is_csv)
        return sent

    def begin(self, part: Batch, request: RequestId) -> None:
        """Save that a request is about to be sent, and that all earlier ones are stored."""
        last = part.lines[-1] if part.is_unterminated else b""
        match = _ROW_ENDING.search(last) if self._is_csv else None
        ending = match[0].decode() if match else ""
        count = len(part.lines)
        digest = self._digest_with(part.lines)
        self._state = _State(self._count + count, digest, count, *request, len(last) - len(ending), ending)
        self.save()

    def stored(self, part: Batch) -> None:
        """Note that the pending request succeeded."""
        self._advance(part.lines)
        self._state = self._state._replace(pending=0)

    def rejected(self, request: RequestId) -> None:
        """Note that the pending request stored nothing, so that its records may be corrected before a rerun."""
        last_batch = request.batch if request.skipped else request.batch - 1  # earlier parts of a split batch are stored
        self._state = _State(self._count, self._hash.hexdigest(), batch=last_batch)

    def save(self) -> None:
        self._checkpoint.save(self._state._asdict())
        self._saved = self._state

    def save_if_changed(self) -> None:
        """Save the progress only if it has changed, because a write makes any concurrent run with the same name fail."""
        if self._state != self._saved:
            self.save()

    def _advance(self, lines: list[bytes]) -> None:
        self._hash.update(_joined(lines))
        self._count += len(lines)

    def _digest_with(self, lines: list[bytes]) -> str:
        longer = self._hash.copy()
        longer.update(_joined(lines))
        return longer.hexdigest()


def _joined(lines: list[bytes]) -> bytes:
    return b"\n".join([*lines, b""])


def changed_input(where: str, *, is_csv: bool = False) -> CommandExit:
    if is_csv:
        return CommandExit(
            REFUSED,
            f"the CSV file converts to different records than in the first run with this --once name, {where}. If you only "
            "added rows, they changed a column's inferred type or number format (A12 turns a column of integers into text). "
            "Send the header and the rows that are missing from the topic under another name, or import the whole file into a "
            "new topic to get one type per column",
        )
    return CommandExit(
        REFUSED,
        f"the input differs from the first run with this --once name, {where}. Restore the input, or send only the records "
        "that are missing from the topic, under another name",
    )


def complete_records(batches: Iterator[Batch]) -> Iterator[Batch]:
    """Yield the batches. If the input ends in the middle of a JSON value, omit that line and raise ``UsageError``."""
    for batch in batches:
        if batch.is_unterminated and is_unfinished(batch.lines[-1]):
            if len(batch.lines) > 1:
                yield Batch(batch.lines[:-1], batch.first)
            number = amount(batch.first + len(batch.lines) - 1)
            raise UsageError(f"the input ends in the middle of record {number}; run the command again with the complete input")
        yield batch
