"""Keeps a bug in a response callback or a listener from stopping the apply loop that calls it (ADR 0043).

These callbacks run after the replicated state has changed, and do not change it themselves, so the node can carry on without one.
To save a function call, loops on the hot path have their own ``try`` statement and pass any exception to ``raised``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from ayder.model.errors import AyderError, ErrorCode


class CallbackGuard:
    """Calls callbacks and passes their exceptions to ``report``, which logs them, or raises those that must stop the node."""

    __slots__ = ("report",)

    def __init__(self, report: Callable[[Exception], None]) -> None:
        self.report = report

    def call_each(self, listeners: Iterable[Callable[[], None]]) -> None:
        """Call every listener, even if some of them raise."""
        for listener in listeners:
            try:
                listener()
            except Exception as error:
                self.report(error)

    def raised(self, error: Exception, failed: Callable[[AyderError], None]) -> None:
        """Report ``error``, which a response callback raised. Then call ``failed``, so that the client at least gets a 500."""
        self.report(error)
        try:
            failed(AyderError(ErrorCode.INTERNAL, "an internal error occurred; the operation may have taken effect"))
        except Exception as again:
            self.report(again)

    def fail(self, failed: Callable[[AyderError], None], error: AyderError) -> None:
        try:
            failed(error)
        except Exception as raised:
            self.raised(raised, failed)


def _raise(error: Exception) -> None:
    raise error


UNGUARDED: Final = CallbackGuard(_raise)
"""Lets exceptions propagate. For components that are used outside a running node."""
