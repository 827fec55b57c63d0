"""Chooses the digest by which a retry is recognised when the request's body contains trace headers.

A retry usually runs under a new span, so the digest leaves those headers out. Releases before 0.4.0 digest the whole body, and
the log only records a digest, not how it was computed. The whole body is therefore still used where it has to match theirs:
if it is what the idempotency key was stored with, and for a new key while such a release could become the leader.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from ayder.broker.feature_levels import FeatureLevels
from ayder.model.commands import LEVEL_3
from ayder.model.runs import DIGEST_BYTES


def request_digest(levels: FeatureLevels, body: bytes, untraced: bytes, stored_digest: Callable[[], bytes | None]) -> bytes:
    """Return the digest of ``body`` or of ``untraced``, which is its ``without_trace_headers``.

    ``stored_digest`` returns the digest that the request's idempotency key was first used with, or ``None`` if it is new.
    """
    whole = blake2b(body, digest_size=DIGEST_BYTES).digest()
    if untraced is body:
        return whole
    stored = stored_digest()
    if stored == whole or (stored is None and levels.members_below(LEVEL_3)):
        return whole
    return blake2b(untraced, digest_size=DIGEST_BYTES).digest()
