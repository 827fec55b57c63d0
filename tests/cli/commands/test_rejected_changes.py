"""Commands that send several requests check first, so that a rejected command changes nothing."""

from __future__ import annotations

import pytest

from tests.support.waiting import wait_for

pytestmark = pytest.mark.usefixtures("node")


@pytest.mark.slow
def test_a_rejected_trim_or_set_changes_nothing(cli):
    cli("topic", "new", "uneven", "-p", "2")
    cli("produce", "uneven", "-p", "0", "a", "b", "c")
    before = cli("topic", "show", "uneven").out
    for words in (
        ["trim", "uneven", "--before", "2"],
        ["set", "uneven", "--partitions", "3", "--keep", "1h", "--schema", "absent"],
        ["set", "uneven", "--partitions", "3", "--keep", "1h", "-p", "5"],
    ):
        assert cli("topic", *words).code == 1
        assert cli("topic", "show", "uneven").out == before, words
    assert cli("topic", "set", "uneven", "--partitions", "3", "--keep", "1h", "-p", "2").code == 0
    assert "2 records deleted" in cli("topic", "trim", "uneven", "--before", "2", "-p", "0").err


@pytest.mark.slow
def test_resume_and_doctor_suggest_skipping_lost_records(cli):

    cli("produce", "lossy-in", "-p", "0", '{"n":1}')
    cli("stream", "put", "lossy", "lossy-in where n > 0")
    try:
        wait_for(lambda: b"1 record in" in cli("stream", "show", "lossy").out)
        cli("stream", "pause", "lossy")
        cli("produce", "lossy-in", "-p", "0", '{"n":2}')
        cli("topic", "trim", "lossy-in", "--before", "latest")
        result = cli("stream", "resume", "lossy")
        assert result.code == 1 and "--skip-lost" in result.err
        wait_for(lambda: b"failed" in cli("stream", "show", "lossy").out)
        assert b"ayder stream resume lossy --skip-lost" in cli("doctor").out
        assert cli("stream", "resume", "lossy", "--skip-lost").code == 0
    finally:
        cli("stream", "rm", "lossy")
