"""The pending response of a linearizable read, which is built in a callback once the leader is confirmed.

Only a read that then waits, or needs the disk, gets a task. ``raft/reads.py`` does the confirming.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NoReturn

from ayder.http.authentication.auth import TokenValidity
from ayder.http.errors import error_response
from ayder.http.messages import Deferred, Response, Work
from ayder.http.middleware.revocation import Revoked
from ayder.model.errors import AyderError
from ayder.runtime.slices import call_in_turn


class ConfirmedRead(Deferred, kw_only=True):
    """Resolves with the result of ``read``, which is not called if the client leaves or loses its rights first."""

    read: Callable[[], Response | Work]
    rights: TokenValidity | None = None

    def end_with(self, rights: TokenValidity) -> None:
        """Fail the read if ``rights`` are revoked. This takes the place of ``until_revoked``, which needs a task."""
        self.rights = rights
        rights.listen(self._revoked)

    def confirmed(self, error: AyderError | None) -> None:
        """Serve the read, or fail it with ``error``. Do nothing if it has already ended."""
        if self.abandoned or self.response is not None:
            return
        self.stop_waiting()
        if self.rights is not None and self.rights.is_revoked:
            error = Revoked()
        self.resolve(self._result() if error is None else self._failure(error))

    def abandon(self) -> None:
        super().abandon()
        self.stop_waiting()

    def stop_waiting(self) -> None:
        """Remove the callbacks that refer to this read. Idempotent."""
        if self.rights is not None:
            self.rights.forget(self._revoked)

    def _revoked(self) -> None:
        call_in_turn(partial(self.confirmed, Revoked()))

    def _result(self) -> Response | Work:
        try:
            return self.read()
        except Exception as error:
            return self._failure(error)

    def _failure(self, error: Exception) -> Response | Work:
        if isinstance(error, AyderError) and self.observer is not None:
            error.__context__ = error.__traceback__ = None  # their frames would form a reference cycle with this object
            return error_response(error)
        return Work(partial(_raise, [error]))  # for the task that awaits this read, or that reports an internal error


def _raise(errors: list[Exception]) -> NoReturn:
    raise errors.pop()  # a remaining reference would form a cycle with the traceback
