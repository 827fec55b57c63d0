"""Ends the pending requests and event streams of a client whose token is removed or loses a scope.

The application puts ``until_revoked`` around every read-only handler, event stream, wait for a leader and forwarded read, and
calls ``ParkedRequest.end_with`` for a read without a task. A new endpoint that only reads therefore needs no code of its own. A
handler that both writes and waits (a queue's ``receive``) puts it around the wait. A write that has begun is never interrupted,
because a 401 promises that nothing happened.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import trio

from ayder.http.authentication.auth import TokenValidity
from ayder.model.errors import AyderError, ErrorCode
from ayder.runtime.slices import call_in_turn


class Revoked(AyderError):
    """A wait was interrupted because its principal lost rights."""

    def __init__(self) -> None:
        super().__init__(ErrorCode.UNAUTHORIZED, "access was revoked while this request was waiting")


@contextmanager
def until_revoked(rights: TokenValidity) -> Iterator[None]:
    """Cancel the ``with`` block and raise ``Revoked`` if the token is removed or loses a scope, or already has."""
    if rights.is_revoked:
        raise Revoked
    with trio.CancelScope() as scope:
        cancel = partial(call_in_turn, scope.cancel)  # one token may have thousands of streams
        rights.listen(cancel)
        try:
            yield
        finally:
            rights.forget(cancel)
    if scope.cancelled_caught:
        raise Revoked
