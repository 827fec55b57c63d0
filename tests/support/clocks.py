"""Fake system clocks that move only when a test advances them."""

from __future__ import annotations

import pytest

from ayder.runtime import clocks


class Clocks:
    """A settable wall clock and a boot clock, both in milliseconds."""

    def __init__(self, wall_ms: int = 1_800_000_000_000, boot_ms: int = 5_000_000) -> None:
        self.wall_ms = wall_ms
        self.boot_ms = boot_ms
        self.boot_id = "first"

    def pass_ms(self, elapsed_ms: int) -> None:
        """Advance both clocks."""
        self.wall_ms += elapsed_ms
        self.boot_ms += elapsed_ms

    def reboot(self, down_ms: int) -> None:
        """Simulate a reboot that takes ``down_ms``."""
        self.wall_ms += down_ms
        self.boot_ms = 10_000
        self.boot_id += "'"

    def use(self, monkeypatch: pytest.MonkeyPatch) -> Clocks:
        """Make nodes read these clocks instead of the real ones."""
        monkeypatch.setattr(clocks, "wall_clock_ms", lambda: self.wall_ms)
        monkeypatch.setattr(clocks, "boot_clock_ns", lambda: self.boot_ms * 1_000_000)
        monkeypatch.setattr(clocks, "boot_id", lambda: self.boot_id)
        return self
