"""Progress lines and summaries show only what was measured, with its unit."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ayder.cli.output import progress


@pytest.mark.parametrize(
    ("what", "count", "size", "line", "summary"),
    [
        ("records", 100, 2000, "100 records · 50 records/s · 2 kB", "done · 50 records/s · 2 kB"),
        ("records", 100, 0, "100 records · 50 records/s", "done · 50 records/s"),
        ("", 0, 2000, "2 kB", "done"),
    ],
)
def test_figures(monkeypatch, capsys, what, count, size, line, summary):
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=iter([0, 2, 2]).__next__))
    monkeypatch.setattr(progress, "is_terminal", lambda: True)
    shown = progress.Progress(what, quiet=False)
    shown.add(count, size)
    shown.end("done")
    assert capsys.readouterr().err.split("\r")[1::2] == [line, summary + "\n"]


@pytest.mark.slow
def test_produce_counts_stored_records_and_shows_warnings(cli, node):
    assert "1 record to" in cli("produce", "summary", "--json", stdin=b'{"value":"a"}\n  \n').err
    assert "does not delay" in cli("produce", "summary", "a", "-H", "ayder-delay-ms=5").err
    assert "line 2 has a comment" in cli("produce", "summary", stdin=b'{"a":1}\n// b\n').err
    assert cli("produce", "summary", "--lines", stdin=b'{"a":1} // b\n').code == 0
