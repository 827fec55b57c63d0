"""Decodes the fields of forms (``application/x-www-form-urlencoded``), which may be megabytes long.

``urllib.parse`` creates several objects for each escape, which takes about 80 times the memory of the form.
"""

from __future__ import annotations

import re
from typing import Final

from ayder.http.parsing.params import decode_value
from ayder.model.work_meter import WorkMeter

_SLICE_BYTES: Final = 16 << 10
_LITERAL_PERCENT: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")


def form_decoded(field: bytes, meter: WorkMeter) -> bytes:
    """Decode a field's name or value. As in the WHATWG URL standard, a ``%`` that starts no escape stands for itself."""
    pieces, start = [], 0
    while start < len(field):
        end = start + _SLICE_BYTES
        if end < len(field) and (last_escape := field.rfind(b"%", end - 2, end)) >= 0:
            end = last_escape
        pieces.append(decode_value(_LITERAL_PERCENT.sub(b"%25", field[start:end]), b""))
        meter.spend((min(end, len(field)) - start) // 16)
        meter.allocate(len(pieces[-1]))
        start = end
    return b"".join(pieces)
