"""``ayder queue``: failed records, retry settings and redriving dead letters."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Cli

pytestmark = pytest.mark.usefixtures("node")


def test_dead_letters_are_shown_and_redriven(cli: Cli) -> None:
    cli("produce", "queue1", "-p", "0", "a", "b")
    said = cli("queue", "set", "queue1", "g", "--attempts", "1", "--dead-letter", "queue1.dead", "--backoff", "5s,1m")
    assert said.err == "ayder: a failed record is retried after 5s, 1m, and moves to queue1.dead after 1 attempt\n"
    cli("work", "queue1", "g", "--drain", "--", "false")
    assert cli("queue", "show", "queue1", "g").lines[0] == "queue1, g: ready 0, with workers 0, waiting 0, dead letters so far 2"
    assert cli("queue", "redrive", "queue1", "g", "--reason", "smtp").err == "ayder: 0 records returned to the queue\n"
    assert cli("queue", "retry", "queue1", "g", "-n", "1").err == "ayder: 1 record returned to the queue\n"
    assert cli("queue", "redrive", "queue1", "g", "--reason", "false ended").err == "ayder: 1 record returned to the queue\n"
    assert cli("work", "queue1", "g", "--drain", "--", "true").err == "ayder: 2 records done, 0 failed\n"


def test_delayed_records_are_shown_until_purged(cli: Cli) -> None:
    cli("produce", "queue2", "-p", "0", "a")
    assert cli("queue", "show", "queue2", "g").code == 1, "nobody has worked yet"
    cli("work", "queue2", "g", "-n", "1", "--delay", "1h", "--", "false")
    lines = cli("queue", "show", "queue2", "g").lines
    assert lines[1] == "a failed record is retried after 1s, 10s, 1m, with no limit on attempts"
    assert lines[3].split()[:4] == ["0", "0", "1", "delayed"]
    assert cli("queue", "set", "queue2", "g", "--attempts", "3").code == 2, "it needs a topic for dead letters"
    assert cli("queue", "purge", "queue2", "g").err == "ayder: 1 record purged from the queue of g\n"
    assert cli("queue", "show", "queue2", "g", "-o", "json").documents[0]["records"] == []
