"""The interface through which a parser reports the CPU time and memory it uses, so that its caller can pause or stop it."""

from __future__ import annotations

from typing import Final


class WorkMeter:
    """Receives a parser's reports. This base class ignores them; subclasses may sleep, or raise to stop the parser."""

    __slots__ = ()

    def spend(self, microseconds: int) -> None:
        """Report an estimate of the CPU time used since the last report. Call it about once a millisecond, or more often."""

    def allocate(self, size: int) -> None:
        """Report ``size`` more bytes of data derived from the input, before or just after creating them."""


UNMETERED: Final = WorkMeter()
