"""Makes ``ayder produce --once`` resumable, by keeping the count and digest of the stored records in the KV store.

A *run* is one execution of the command. A rerun checks that its input starts with the stored records, and skips them.

Before a request is sent, ``Journal.begin`` saves it as *pending*. Its outcome, *stored* or *rejected*, is saved with the next
request or at the end of the run. A rerun repeats a pending request with the same records and idempotency key, so those records
are stored exactly once.

If an earlier run's input ended in the middle of a line, that *fragment* has been stored as a record. A rerun recognises it as a
prefix of the complete line, and sends that line as a new record.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from itertools import chain
from typing import Final, NamedTuple

from ayder.cli.exit_codes import REFUSED, CommandExit, UsageError
from ayder.cli.output.progress import amount, records_text, say
from ayder.cli.parsing.record_input import Batch, RecordForm
from ayder.cli.remote.checkpoints import Checkpoint
from ayder.cli.remote.session import Node
from ayder.formats.json_documents import is_unfinished

NAMESPACE: Final = "ayder-once"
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
                self._hash, self._count = before_last, state.records - 1
                if not state.pending:
                    self.skipped -= 1
                rest = next(batches, None)
                again = Batch(tail[-1:], state.records, is_unterminated=rest is None)
                batches = chain([again], [] if rest is None else [rest], batches)
        for number, batch in enumerate(batches, state.batch + 1):
            yield batch, RequestId(number), False

    def _read_known(self, batches: Iterator[Batch]) -> tuple[list[bytes], Iterator[Batch]]:
        """Read past the records that were sent before, and return ``(tail, remaining batches)``.

        ``tail`` has the records of the request whose outcome is unknown or, if there is no such request, the last record sent.
        """
        state, tail = self._state, list[bytes]()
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
        count, digest = len(part.lines), self._digest_with(part.lines)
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
