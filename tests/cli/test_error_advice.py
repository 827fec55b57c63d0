"""Client library errors are reported with advice on how to fix them."""

from __future__ import annotations

import pytest

from ayder.cli.exit_codes import UNAVAILABLE, outcome_of
from ayder.client import Unavailable


@pytest.mark.parametrize(
    ("message", "code", "advice"),
    [
        (
            "http://a:1 cannot be reached: Connection refused",
            "",
            "start a node with `ayder serve`, or choose another with -s URL",
        ),
        ("http://a:1 did not answer: Remote end closed connection without response", "", "its URL must start with https://"),
        ("the disk is full; nothing was written", "storage_full", "see `ayder docs full-disk` for how to free space"),
        ("no leader is known", "no_quorum", "a majority of its nodes are running and connected"),
    ],
)
def test_a_failure_is_followed_by_advice(message: str, code: str, advice: str) -> None:
    end = outcome_of(Unavailable(message, code=code))
    assert end is not None and end.code == UNAVAILABLE
    assert end.message.startswith(message) and end.message.endswith(advice)


def test_an_internal_error_is_followed_by_its_id() -> None:
    end = outcome_of(Unavailable("search the node's log for this error_id", code="internal", details={"error_id": "4f2a"}))
    assert end is not None and end.message.endswith("error_id: 4f2a")
