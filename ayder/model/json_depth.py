"""The limit on how deeply arrays and objects of JSON texts nest, and its check.

Owns: this one limit, for request bodies, values in queries, values checked by a schema, and schema texts. Must not know: what the
texts mean.

Parsers have limits of their own, which differ between Python versions and with the calls that are under way. The nodes of a
cluster may run different versions and must still read the same values, so this limit is below all of those.
"""

from __future__ import annotations

from itertools import accumulate
from typing import Final

__all__ = ["MAX_JSON_DEPTH", "TOO_DEEP", "nests_too_deeply"]

MAX_JSON_DEPTH: Final = 900
"""Levels. Python 3.11 parses 1000, less the calls under way."""
TOO_DEEP: Final = f"it nests deeper than {MAX_JSON_DEPTH} levels"
"""Why a text is refused, for error messages."""
_OTHER_BYTES: Final = bytes(byte for byte in range(256) if byte not in b'[]{}"')
_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""What each bracket adds to the depth, as signed bytes."""
_SLICE_BYTES: Final = 64 << 10
"""The text is scanned in slices, so that a worker thread releases the GIL every few milliseconds."""


def nests_too_deeply(text: bytes) -> bool:
    """Whether arrays and objects nest deeper than ``MAX_JSON_DEPTH`` levels. The text may be malformed."""
    if len(text) <= MAX_JSON_DEPTH or text.count(b"[") + text.count(b"{") <= MAX_JSON_DEPTH:
        return False
    depth, carried = 0, b""
    for start in range(0, len(text), _SLICE_BYTES):
        piece = carried + text[start : start + _SLICE_BYTES]
        if b"\\" in piece:
            piece = piece.replace(rb"\\", b"").replace(rb"\"", b"")
        parts = piece.translate(None, _OTHER_BYTES).replace(b'""', b"").split(b'"')  # only strings with brackets are left
        steps = b"".join(parts[::2]).translate(_STEPS)
        opened = steps.count(1)
        if depth + opened > MAX_JSON_DEPTH and depth + max(accumulate(memoryview(steps).cast("b"))) > MAX_JSON_DEPTH:
            return True
        depth += 2 * opened - len(steps)
        # The next slice may begin inside a string, or inside an escape sequence.
        carried = (b"" if len(parts) % 2 else b'"') + (b"\\" if piece.endswith(b"\\") else b"")
    return False
