"""SIGHUP before and after a node serves."""

import signal

import pytest

from ayder.runtime import sighup


@pytest.mark.parametrize(
    ("inherited", "had_terminal", "has_terminal", "stops"),
    [
        (signal.SIG_DFL, False, False, False),
        (signal.SIG_DFL, True, True, False),
        (signal.SIG_DFL, True, False, True),
        (signal.SIG_IGN, True, False, False),
    ],
)
def test_only_a_closed_terminal_stops_the_process(monkeypatch, inherited, had_terminal, has_terminal, stops):
    received = []
    on_sighup = signal.signal(signal.SIGHUP, inherited)
    on_sigterm = signal.signal(signal.SIGTERM, lambda number, _frame: received.append(number))
    try:
        monkeypatch.setattr(sighup, "has_terminal", lambda: had_terminal)
        sighup.ignore_unless_terminal_closed()
        monkeypatch.setattr(sighup, "has_terminal", lambda: has_terminal)
        signal.raise_signal(signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, on_sighup)
        signal.signal(signal.SIGTERM, on_sigterm)
    assert bool(received) == stops
