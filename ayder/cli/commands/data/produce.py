"""``ayder produce``: send records. A request whose outcome is unknown is retried with the same idempotency key.

A single value, and each ``--file``, is sent as one record. Other input is sent in batches, one request at a time. A batch that
is too large for the node is split into *parts*, each with a request of its own.

``--once NAME`` makes it safe to run the command again, in two ways. Each request's idempotency key is derived from the name and
from a ``RequestId``, its position in the input, so the node recognises a request that an earlier run sent. In addition, a
*journal* in the KV store (``produce_once.py``) counts the stored records, so that a rerun can skip them. The journal marks each
request as *pending* until its outcome is known, and a rerun begins by repeating the pending request.

Examples:
  ayder produce orders hello                        send one record
  ayder produce orders -K : < lines.txt             the line alice:tea has the key alice and the value tea
  ayder produce orders --once import-7 < big.json   safe to rerun after an interruption
  ayder produce sales --csv < sales.csv             send each row as a JSON object
  ayder produce sales --csv --key-field customer    take each key from a column or JSON field
  ayder produce photos --file *.jpg                 send each file as a record
  ayder produce mails --priority 2 reset            queues deliver this record before those of priorities 0 and 1
  ayder produce customers -k ann --tombstone        delete the key ann from tables of each key's latest record
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from ayder.cli.commands.data.produce_copy import KeyCheck, MeaningCheck, without_redriven
from ayder.cli.commands.data.produce_once import NAMESPACE, Journal, RequestId, changed_input, complete_records
from ayder.cli.exit_codes import REFUSED, CommandExit, UsageError
from ayder.cli.output.progress import Progress, amount, records_text, say, warn
from ayder.cli.output.standard_streams import discard_output
from ayder.cli.parsing.files import read_bytes
from ayder.cli.parsing.json_input import LineCheck
from ayder.cli.parsing.record_input import (
    Batch,
    InvalidCsv,
    MissingKey,
    RecordForm,
    batches,
    csv_batches,
    encode,
    has_consumed_records,
    input_batches,
)
from ayder.cli.parsing.values import duration_ms
from ayder.cli.remote.session import Node
from ayder.cli.requests import JSON, RECORDS, STANDARD_INPUT, Call, json_call, path_of
from ayder.cli.runner import Once, Options, value_of
from ayder.client import AyderError, Forbidden, NotFound, Refused
from ayder.client.records import TOMBSTONE_HEADERS
from ayder.formats.record_files import InvalidFile

_MAX_BODY_BYTES: Final = 8 << 20
"""The default of ``http.max_produce_body_bytes``."""
_LINGER_MS: Final = 5
_SPLIT_AFTER: Final = ("payload_too_large", "idempotency_key_reused")
"""The error codes after which a batch is split in half and sent again. ``_Sender._send_batch`` explains the second one."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("topic", metavar="TOPIC", help="topic to write to; by default it is created if it does not exist")
    parser.add_argument(
        "values", metavar="VALUE", nargs="*", default=[], help="record values (default: one record per line of standard input)"
    )
    parser.add_argument(
        "-k", "--key", metavar="KEY", default="", help="key for all records; records with the same key go to the same partition"
    )
    parser.add_argument(
        "-K",
        "--key-separator",
        metavar="SEP",
        default="",
        help="split each line into key and value at the first SEP; \\t means a tab",
    )
    parser.add_argument(
        "--key-field", metavar="NAME", default="", help="take each key from this CSV column or JSON field, such as user.id"
    )
    parser.add_argument(
        "-H", "--header", metavar="NAME=VALUE", action="append", default=[], help="header for all records (repeatable)"
    )
    _add_placement_arguments(parser)
    parser.add_argument(
        "--tombstone",
        action="store_true",
        help="delete each record's key from tables of each key's latest record; with --key, the value defaults to empty",
    )
    parser.add_argument(
        "--json", action="store_true", help='each line is an object: {"value":…,"key":…,"headers":…,"partition":…}'
    )
    parser.add_argument("--lines", action="store_true", help="send each line byte for byte, without detecting JSON or encodings")
    parser.add_argument("--csv", action="store_true", help="read CSV and send each row as a JSON object")
    parser.add_argument(
        "--decimal",
        choices=("point", "comma", "json"),
        help="decimal separator for --csv; json accepts only JSON numbers, so 12,50 stays text",
    )
    parser.add_argument(
        "--missing", choices=("text", "null"), help="for --csv, what markers such as NA become among numbers (default: text)"
    )
    parser.add_argument("--file", metavar="FILE", nargs="+", default=[], help="send each file as one record")
    parser.add_argument("--batch", metavar="N", type=int, default=1000, help="maximum records per request (default: %(default)s)")
    parser.add_argument(
        "--linger",
        metavar="TIME",
        type=value_of(duration_ms),
        help="how long to wait for more input before sending a partial batch (default: 5ms; with --once, no limit)",
    )
    parser.add_argument(
        "--ack",
        choices=("leader", "majority", "all"),
        help="nodes that must store a write before it is acknowledged (default: the topic's setting)",
    )
    parser.add_argument(
        "--once", metavar="NAME", help="make the command safe to rerun: the same input with the same NAME is stored only once"
    )


def _add_placement_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-p", "--partition", metavar="N", type=int, help="partition to write to (default: chosen by key, or round-robin)"
    )
    parser.add_argument(
        "--priority",
        metavar="N",
        type=int,
        action=Once,
        help="priority in a topic with priorities; higher goes first (default: 0)",
    )
    parser.add_argument(
        "--repartition", action="store_true", help="with --json, place consumed records by key instead of keeping their partition"
    )


def run(options: Options) -> None:
    if not 1 <= options.batch <= 10_000:
        raise UsageError("--batch must be between 1 and 10000")
    form = _form(options)
    sender = _Sender(options, form)
    if options.priority is not None and not options.curl:
        sender.require_priorities()
    if options.tombstone and options.key and not (options.values or options.file or options.csv):
        options.values = [""]  # one tombstone deletes the key, so do not wait for standard input
    if options.curl and not options.values and not options.file:
        sender.send(_whole_input(options, form))
        return
    try:
        if options.file:
            for call in _files(options, form):
                sender.send(call)
        elif len(options.values) == 1 and not (options.json or form.separator or form.key_field):
            sender.send(_single(options, form, options.values[0].encode(errors="surrogateescape")))
        else:
            sender.send_input()
    except (InvalidCsv, InvalidFile, MissingKey) as error:
        sender.progress.clear()
        raise UsageError(f"{error}; {sender.stored() if sender.progress.count else 'nothing was stored'}") from None
    except (AyderError, CommandExit, OSError) as error:
        sender.progress.clear()
        if sender.progress.count:
            can_resume = options.once and not isinstance(error, Refused | CommandExit)
            hint = "; run the command again to resume" if can_resume else ""
            say(f"{sender.stored()}{hint}")
        raise
    except KeyboardInterrupt:
        sender.progress.clear()
        if options.once:
            say(f"{sender.stored()}; run the command again to resume")
        raise
    sender.end()


class _Sender:
    """Sends requests one at a time, so that records stay in order."""

    def __init__(self, options: Options, form: RecordForm) -> None:
        self._node = Node(options)
        self._options = options
        self._form = form
        self.progress = Progress("records", quiet=options.quiet)
        self._journal: Journal | None = None
        self._key_check = KeyCheck(self._node, options.topic)
        self._meaning_check = MeaningCheck(self._node, options.topic)
        self._calls = 0
        """The number of single-record requests so far."""
        self._duplicates = 0
        self._last: dict[str, Any] = {}
        """The most recent response."""

    def require_priorities(self) -> None:
        """Raise ``CommandExit`` unless the topic has priorities. The node would store the records and only warn."""
        topic = self._options.topic
        with suppress(NotFound):
            if self._node.get("broker", "topics", topic).get("priorities"):
                return
        raise CommandExit(
            REFUSED,
            f"--priority needs a topic that was created with `ayder topic new --priorities N`, and {topic} was not; "
            "nothing was stored",
        )

    def send(self, call: Call) -> None:
        """Send one record."""
        self._calls += 1
        try:
            self._send(call, 1, RequestId(self._calls))
        except Refused as rejection:
            raise self._explained(rejection, RequestId(self._calls)) from None
        if self._options.once and self._last.get("duplicate") and self._has_another_key(self._last):
            raise changed_input("in the record's key")

    def _has_another_key(self, response: dict[str, Any]) -> bool:
        """Return whether the record that the node reported as a duplicate has a different record key than the one just sent.

        The node does not notice this, because it compares only the value when a single-record request is repeated.
        """
        topic, partition, offset = self._options.topic, response["partition"], response["offset"]
        try:
            page = self._node.get("broker", "topics", topic, partition, "records", offset=offset, limit=1, encoding="b64")
        except Refused:  # The token may not read the topic, or retention has deleted the record.
            return False
        keys = [b64decode(message.get("key_b64", "")) for message in page["messages"] if message["offset"] == offset]
        return any(key and key != os.fsencode(self._form.key) for key in keys)  # an erased record has no key

    def send_input(self) -> None:
        """Send the input in batches. With ``--once``, resume after the records that earlier runs stored."""
        options = self._options
        is_resumable = options.once and not options.curl
        journal = self._journal = self._open_journal() if is_resumable else None
        batches = _batches(options, self._form, _linger_s(options, has_journal=journal is not None))
        if self._form.is_typed:  # --json input may come from `ayder consume`, and contain dead letters that were requeued
            batches = without_redriven(batches)
        if is_resumable and not options.lines:
            batches = complete_records(batches)
        if journal is None:
            for number, batch in enumerate(batches, 1):
                self._send_batch(batch, RequestId(number))
            return
        try:
            for batch, request, may_be_stored in journal.resume(batches):
                self._count_skipped(journal)
                self._send_batch(batch, request, may_be_stored=may_be_stored)
        except (Refused, CommandExit, ValueError):  # The node is still reachable, so save the last request's outcome.
            with suppress(AyderError, CommandExit):
                journal.save_if_changed()
            raise
        self._count_skipped(journal)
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

    def _count_skipped(self, journal: Journal) -> None:
        """Count the records that the journal has skipped since the last call, as if the node had reported duplicates."""
        count, journal.skipped = journal.skipped, 0
        if count > 0:
            self._count({"ok": True, "count": count, "duplicate": True}, count, 0)

    def _send_batch(self, batch: Batch, batch_id: RequestId, *, may_be_stored: bool = False) -> None:
        """Send a batch. If it is too large for the node, split it in half, repeatedly if necessary.

        A batch is also split after ``idempotency_key_reused``. With ``--once``, its first part has the same idempotency key as
        the whole, so that error can mean that an earlier run split the batch, under a lower size limit. Splitting it in the same
        way lets the node recognise the parts as duplicates.

        ``may_be_stored`` is true if an earlier run sent this batch and never learned the outcome.
        """
        parts = [batch]
        while parts:
            part = parts.pop()
            # A part is identified by its batch's number and by how many records of that batch precede it.
            request = batch_id._replace(skipped=batch_id.skipped + part.first - batch.first)
            body, content_type = encode(part, self._form)
            can_split = len(part.lines) > 1
            if len(body) <= _MAX_BODY_BYTES or not can_split:
                try:
                    self._send_part(_batch_call(self._options, body, content_type), part, request, may_be_stored=may_be_stored)
                    continue
                except Refused as rejection:
                    if rejection.code == "partition_not_found" and self._fit_partitions(part):
                        parts.append(part)
                        continue
                    if not can_split or rejection.code not in _SPLIT_AFTER:
                        raise self._explained(rejection, request) from None
            parts += reversed(part.halves())

    def _send_part(self, call: Call, part: Batch, request: RequestId, *, may_be_stored: bool) -> None:
        if self._journal is not None:
            self._journal.begin(part, request)
        try:
            self._send(call, len(part.lines), request)
        except Refused as rejection:
            # A rejection normally proves that the records are not stored. A missing permission, a size limit or a reused key
            # does not rule out that an earlier run stored them, so in those cases the request has to remain pending.
            stays_pending = may_be_stored and (isinstance(rejection, Forbidden) or rejection.code in _SPLIT_AFTER)
            if self._journal is not None and not stays_pending:
                self._journal.rejected(request)
            raise
        if self._journal is not None:
            self._journal.stored(part)
        if not self._options.curl:
            self._key_check.check(part, self._form)
            self._meaning_check.check(part, self._form)

    def _fit_partitions(self, batch: Batch) -> bool:
        """Handle ``partition_not_found`` for records that are copied from a topic with more partitions than this one.

        If the batch has such records, take their partitions modulo this topic's partition count from now on, and return
        ``True``, so that the caller sends the batch again. Return ``False`` if the error has another cause.
        """
        form, topic = self._form, self._options.topic
        if not form.is_typed or form.partition is not None or form.partition_count or not has_consumed_records(batch):
            return False
        try:
            description = self._node.get("broker", "topics", topic)
        except NotFound:
            count = self._node.json(json_call("POST", path_of("broker", "topics"), {"name": topic}))["partitions"]
        else:
            count = description["partition_count"]
            if description.get("priorities"):
                message = (
                    f"a copied record's partition is not among the {count} priorities of {topic}; choose one with --priority"
                )
                raise CommandExit(REFUSED, message)
        self._form = form._replace(partition_count=count)
        if not self._options.quiet:
            say(f"{topic} has fewer partitions than the source, so records go to their partition modulo {count}")
        return True

    def _explained(self, rejection: Refused, request: RequestId) -> Exception:
        if rejection.code != "idempotency_key_reused" or not self._options.once:
            return rejection
        return changed_input(f"in request {request.batch}", is_csv=self._options.csv)

    def _send(self, call: Call, count: int, request: RequestId) -> None:
        """Send a request with ``count`` records."""
        if self._options.once:
            call = call._replace(headers={**call.headers, "Idempotency-Key": request.key(self._options.once)})
        response = self._node.json(call)
        self._count(response, response.get("count", count), len(call.body or b""))  # the node skips blank lines of --json

    def _count(self, response: dict[str, Any], count: int, size: int) -> None:
        if (warning := response.get("warning")) and warning != self._last.get("warning"):
            self.progress.clear()
            warn(warning)
        self._last = response
        self._duplicates += count if response.get("duplicate") else 0
        self.progress.add(count, size)
        if self._options.output == "json":
            try:
                print(json.dumps(response, separators=(",", ":")), flush=True)
            except BrokenPipeError:  # The reader of the responses has exited, but the rest of the input must still be stored.
                discard_output(sys.stdout)

    def stored(self) -> str:
        return f"{records_text(self.progress.count)} stored so far"

    def end(self) -> None:
        count = self.progress.count
        text = f"{records_text(count)} to {self._options.topic}"
        if count == 1 and "offset" in self._last:
            text += f", partition {self._last['partition']}, offset {self._last['offset']}"
        if self._duplicates and self._options.once:  # Without --once, duplicates are only this run's own retries.
            text += f"; {'it was' if count == 1 else f'{amount(self._duplicates)} of them were'} already stored"
        self.progress.end(text)


def _form(options: Options) -> RecordForm:
    """Check that the flags are compatible, and return their description of how an input line becomes a record."""
    if options.csv and (options.values or options.file or options.json or options.key_separator or options.curl):
        raise UsageError("--csv reads standard input and cannot be combined with values, --file, --json, -K or --curl")
    if options.priority is not None and options.partition is not None:
        raise UsageError("--priority cannot be combined with --partition, because a record's priority is its partition")
    partition = options.partition if options.priority is None else options.priority
    if options.repartition and (not options.json or partition is not None):
        raise UsageError("--repartition requires --json and cannot be combined with --partition or --priority")
    if options.decimal and not options.csv:
        raise UsageError("--decimal requires --csv")
    if options.missing and not options.csv:
        raise UsageError("--missing requires --csv")
    if options.tombstone and options.json:
        raise UsageError('with --json, mark a tombstone in its input line: "headers":{"ayder-tombstone":"1"}')
    if options.tombstone and not (options.key or options.key_separator or options.key_field):
        raise UsageError("--tombstone needs the key to delete; pass --key, --key-separator or --key-field")
    headers = _headers(options)
    separator = os.fsencode(options.key_separator.replace("\\t", "\t").replace("\\0", "\0"))
    if options.json and (options.key or separator or headers):
        raise UsageError('with --json, set "key" and "headers" in each input line instead of passing them as flags')
    if options.key and separator:
        raise UsageError("--key cannot be combined with --key-separator")
    if options.key_field and (options.key or separator or options.json or options.file):
        raise UsageError("--key-field cannot be combined with --key, --key-separator, --json or --file")
    if options.lines and options.csv:
        raise UsageError("--lines cannot be combined with --csv")
    if options.file and (options.values or separator or options.json):
        raise UsageError("--file cannot be combined with values, --key-separator or --json")
    return RecordForm(
        key=options.key,
        separator=separator,
        headers=headers,
        is_typed=options.json,
        key_field=options.key_field,
        partition=partition,
        repartition=options.repartition,
    )


def _headers(options: Options) -> dict[str, str]:
    headers = {}
    for text in options.header:
        name, equals, value = text.partition("=")
        if not name or not equals:
            raise UsageError(f"--header {text}: expected NAME=VALUE")
        try:
            text.encode()
        except UnicodeEncodeError:
            raise UsageError("--header must be valid UTF-8") from None
        headers[name] = value
    if options.tombstone:
        headers.update(TOMBSTONE_HEADERS)
    return headers


def _parameters(options: Options) -> dict[str, Any]:
    return {"partition": options.partition, "priority": options.priority, "ack": options.ack}


def _single(options: Options, form: RecordForm, value: bytes) -> Call:
    """Build the request for a single record, whose value is sent unchanged."""
    headers = {"Content-Type": "application/octet-stream"}
    headers |= {f"Ayder-Header-{name}": text for name, text in form.headers.items()}
    path = path_of("broker", "topics", options.topic, "produce")
    return Call("POST", path, _parameters(options) | {"key": os.fsencode(form.key) or None}, value, headers, needs_key=True)


def _batch_call(options: Options, body: bytes, content_type: str) -> Call:
    path = path_of("broker", "topics", options.topic, "produce-ndjson")
    return Call("POST", path, _parameters(options), body, {"Content-Type": content_type}, needs_key=True)


def _linger_s(options: Options, *, has_journal: bool) -> float | None:
    """Return how long a partial batch waits for more input, or ``None`` if it waits until the input ends.

    A time limit makes the batch boundaries depend on timing, but the idempotency keys of ``--once`` protect only a rerun that
    forms the same batches. ``--once`` therefore has no limit by default, and accepts ``--linger`` only if there is a journal.
    """
    if options.linger is None:
        return None if options.once else _LINGER_MS / 1000
    return float(options.linger / 1000) if has_journal or not options.once else None


def _batches(options: Options, form: RecordForm, linger_s: float | None) -> Iterator[Batch]:
    if options.csv:
        if options.linger is not None:
            say("--linger is ignored, because --csv reads the whole input to infer the columns' types")
        return csv_batches(read_bytes("-"), options.batch, options.decimal, warn, drops_markers=options.missing == "null")
    if options.values:
        lines = [value.encode(errors="surrogateescape") for value in options.values]
        return (Batch(lines[at : at + options.batch], at + 1) for at in range(0, len(lines), options.batch))
    if sys.stdin.isatty() and not options.quiet:
        say("type one record per line, then press Ctrl-D")
    if options.lines:
        return batches(sys.stdin.fileno(), options.batch, linger_s)
    line_check = None if form.separator else LineCheck(warn, is_declared=form.is_typed or bool(form.key_field))
    return input_batches(sys.stdin.fileno(), options.batch, linger_s, reads_json=not form.separator, line_check=line_check)


def _files(options: Options, form: RecordForm) -> Iterator[Call]:
    for name in options.file:
        try:
            with open(name, "rb") as file:
                value = file.read(_MAX_BODY_BYTES + 1)
        except OSError as error:
            raise UsageError(f"--file {name}: {error.strerror}") from None
        yield _single(options, form, value)


def _whole_input(options: Options, form: RecordForm) -> Call:
    """Build the request that ``--curl`` prints when the records come from standard input."""
    if form.separator or form.key or form.headers:
        raise UsageError(
            "--curl cannot be combined with --key, --key-separator or --header when records come from standard input, "
            "because curl sends the lines unchanged; pass the record's value as an argument instead"
        )
    if form.is_typed:
        content_type = RECORDS
    else:
        content_type = "application/x-ndjson" if options.lines else JSON
    call = _batch_call(options, STANDARD_INPUT, content_type)
    return call._replace(query={**call.query, "key_field": form.key_field or None})
