"""The pending response of a request that waits in callbacks, because a task would cost more than the request itself.

The application counts a request that waits in a task, and interrupts it, with context managers. A parked request holds the same
things as fields, and gives them up in ``stop_waiting``.
"""

from __future__ import annotations

from functools import partial
from typing import NoReturn

from ayder.http.authentication.auth import TokenValidity
from ayder.http.authentication.token_traffic import TokenCounts
from ayder.http.errors import error_response
from ayder.http.messages import Deferred, Response, Work
from ayder.http.middleware.body_budget import Reservation
from ayder.model.errors import AyderError
from ayder.runtime.slices import call_in_turn


class ParkedRequest(Deferred, kw_only=True):
    """A subclass must call ``stop_waiting`` before it resolves."""

    rights: TokenValidity | None = None
    counted_in: TokenCounts | None = None
    reservation: Reservation | None = None
    """The request body's share of the memory budget."""

    @property
    def has_ended(self) -> bool:
        return self.abandoned or self.response is not None

    def end_with(self, rights: TokenValidity) -> None:
        """Call ``revoked`` if ``rights`` are revoked. This takes the place of ``until_revoked``, which needs a task."""
        self.rights = rights
        rights.listen(self._revoke_in_turn)

    def count_as_waiting(self, counts: TokenCounts) -> None:
        """Count the request among the waiting ones of its connection and of its token."""
        self.may_wait = True
        self.counted_in = counts
        counts.waiting += 1

    def revoked(self) -> None:
        """End the request, because its token has lost rights. It may have ended already."""
        raise NotImplementedError

    def abandon(self) -> None:
        super().abandon()
        self.stop_waiting()

    def stop_waiting(self) -> None:
        """Stop counting this request, and remove the callbacks that refer to it. Idempotent."""
        if self.rights is not None:
            self.rights.forget(self._revoke_in_turn)
        if self.counted_in is not None:
            self.counted_in.waiting -= 1
            self.counted_in = None
        if self.reservation is not None:
            self.reservation.resize(0)
            self.reservation = None

    def failure(self, error: Exception) -> Response | Work:
        """Return what to resolve with so that ``error`` is handled as if the handler had raised it."""
        if isinstance(error, AyderError) and self.observer is not None:
            error.__context__ = error.__traceback__ = None  # their frames would form a reference cycle with this object
            return error_response(error)
        return Work(partial(_raise, [error]))  # for the task that awaits this request, or that reports an internal error

    def _revoke_in_turn(self) -> None:
        call_in_turn(self.revoked)  # one token may have thousands of requests


def _raise(errors: list[Exception]) -> NoReturn:
    raise errors.pop()  # a remaining reference would form a cycle with the traceback
