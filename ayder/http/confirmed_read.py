"""The pending response of a linearizable read, which is built in a callback once the leader is confirmed.

Only a read that then waits, or needs the disk, gets a task. ``raft/reads.py`` does the confirming.
"""

from __future__ import annotations

from collections.abc import Callable

from ayder.http.messages import Response, Work
from ayder.http.middleware.revocation import Revoked
from ayder.http.parked_request import ParkedRequest
from ayder.model.errors import AyderError


class ConfirmedRead(ParkedRequest, kw_only=True):
    """Resolves with the result of ``read``, which is not called if the client leaves or loses its rights first."""

    read: Callable[[], Response | Work]

    def confirmed(self, error: AyderError | None) -> None:
        """Serve the read, or fail it with ``error``. Do nothing if it has already ended."""
        if self.has_ended:
            return
        self.stop_waiting()
        if self.rights is not None and self.rights.is_revoked:
            error = Revoked()
        self.resolve(self._result() if error is None else self.failure(error))

    def revoked(self) -> None:
        self.confirmed(Revoked())

    def _result(self) -> Response | Work:
        try:
            return self.read()
        except Exception as error:
            return self.failure(error)
