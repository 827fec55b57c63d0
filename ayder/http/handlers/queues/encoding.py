"""Encodes queue messages, which are records with their receipts, as JSON.

Each record is delivered to one worker, so its JSON is not cached for other readers. Most topics hold text without keys or
headers. Such records take a fast path, which escapes all their values in one call and builds the surrounding JSON only
once. The fast path repeats the message format of ``http/encoding/pages.py``, and a test checks that the two agree.

A receipt has 32 hexadecimal digits: 16 for the record's offset, followed by 16 for its partition and lease number.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from ayder.broker.record_reader import Page, Slice
from ayder.broker.run_cache import CachedRun
from ayder.http.encoding.pages import open_messages
from ayder.model.queue_ops import LEASE_BITS
from ayder.model.records import partition_of

_AHEAD_RECORDS: Final = 100
_AHEAD_BYTES: Final = 1024
"""``next_message`` encodes up to ``_AHEAD_RECORDS`` records in advance, unless their average size exceeds this."""
_THOUSAND: Final = [b"%03d" % number for number in range(1000)]
_HEX: Final = [b"%03x" % number for number in range(4096)]
"""Precomputed last three digits of offsets, in decimal and hexadecimal. Consecutive offsets mostly differ only in these."""
_encode = msgspec.json.Encoder().encode


def with_receipts(page: Page, lease: int, attempts: Sequence[int] | None, *, b64: bool) -> bytes:
    """Return the page's records as comma-separated JSON objects, each with its receipt for the lease numbered ``lease``.

    ``attempts`` has each record's delivery attempt number, or is ``None`` if all records are on their first attempt.
    """
    receipt_end = b"%016x" % (partition_of(page.uid) << LEASE_BITS | lease)
    encoded, done = list[bytes](), 0
    for piece in page.slices:
        count = piece.last - piece.first
        first = piece.cached.base_offset + piece.first
        parts = _plain_parts(piece, first, receipt_end) if attempts is None and not b64 else None
        if parts is None:
            numbers = [1] * count if attempts is None else attempts[done : done + count]
            messages = open_messages([piece], b64=b64)
            parts = [
                b'%b,"receipt":"%016x%b","attempt":%d}' % (message, offset, receipt_end, attempt)
                for offset, (message, attempt) in enumerate(zip(messages, numbers, strict=True), first)
            ]
            encoded.append(b",".join(parts))
        else:
            encoded.append(b'{"offset":%b"attempt":1}' % b"".join(parts))
        done += count
    return b",".join(encoded)


def _plain_parts(piece: Slice, first: int, receipt_end: bytes) -> list[bytes] | None:
    """Encode plain-text records as JSON fragments. ``first`` is the first record's offset; ``receipt_end`` ends every receipt.

    Joined together, the fragments lack only the opening ``{"offset":`` and the closing ``"attempt":1}``. Return ``None`` unless
    every record is plain text.
    """
    cached, count = piece.cached, piece.last - piece.first
    run = cached.run
    if run.flags:  # the records have keys, headers or their own timestamps
        return None
    if run.gap:  # the values are already stored with line feeds between them
        text = bytes(run.value_columns(piece.first, piece.last)[1])
    else:
        text = b"\n".join(run.values(piece.first, piece.last))
    if b"\\" in text or text.count(b"\n") != count - 1:
        return None
    try:
        values = _encode(text.decode())[1:-1].split(b"\\n")  # safe, because no value contains a backslash
    except UnicodeDecodeError:
        return None
    # The offset appears in decimal and, in the receipt, in hexadecimal. Each form is split into a prefix that all the records
    # share and the remaining digits. The prefix is empty if the records' offsets differ in more than the last three digits.
    low_decimal, low_hex = first % 1000, first % 4096
    if first < 1000 or low_decimal + count > 1000:
        decimal_prefix, decimal_digits = b"", [b"%d" % offset for offset in range(first, first + count)]
    else:
        decimal_prefix, decimal_digits = b"%d" % (first // 1000), _THOUSAND[low_decimal : low_decimal + count]
    if low_hex + count > 4096:
        hex_prefix, hex_digits = b"", [b"%016x" % offset for offset in range(first, first + count)]
    else:
        hex_prefix, hex_digits = b"%013x" % (first // 4096), _HEX[low_hex : low_hex + count]
    # Each record has six parts. The sixth ends the record and begins the next. Fill the list with it, then set the other five.
    parts = [b'%b","attempt":1},{"offset":%b' % (receipt_end, decimal_prefix)] * (6 * count)
    parts[0::6] = decimal_digits
    parts[1::6] = [b',"partition":%d,"key":"","timestamp_ms":%d,"value":"' % (partition_of(run.uid), cached.timestamp_ms)] * count
    parts[2::6] = values
    parts[3::6] = [b'","receipt":"%b' % hex_prefix] * count
    parts[4::6] = hex_digits
    parts[-1] = receipt_end + b'",'
    parts[0] = decimal_prefix + parts[0]
    return parts


def next_message(cached: CachedRun, at: int, queue_id: int, *, b64: bool) -> bytes:
    """Return the JSON of one record, without its closing brace. ``at`` is its index in the stored batch ``cached``.

    This serves workers that receive one record at a time. Encoding in bulk is cheaper, so the following records are encoded too,
    and are cached for this queue until the last of them has been requested.
    """
    ahead, reader = cached.ahead, (queue_id, b64)
    if ahead is None:
        ahead = cached.ahead = {}
    first, messages = ahead.get(reader, (0, ()))
    if not 0 <= at - first < len(messages):
        run = cached.run
        count = min(_AHEAD_RECORDS, cached.count - at) if run.record_bytes <= _AHEAD_BYTES * run.count else 1
        first, messages = ahead[reader] = at, open_messages([Slice(cached, at, at + count)], b64=b64)
    if at - first == len(messages) - 1:
        del ahead[reader]
    return messages[at - first]
