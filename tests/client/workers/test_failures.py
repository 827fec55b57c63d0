"""What a worker tells the node about the cause of a handler's exception."""

import pytest

from ayder.client import Conflict, OutcomeUnknown, Unavailable
from ayder.client.workers.failures import failure_cause


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (Unavailable("no space", details={"resource": "disk"}), "disk_full"),
        (OutcomeUnknown("the last of several rejected attempts timed out"), "unavailable"),
        (Unavailable("the timeout expired before the request could be sent"), "unavailable"),
        (Conflict("another version"), "other"),
        (ValueError(), "other"),
    ],
)
def test_a_request_that_timed_out_may_have_met_a_full_disk(error, cause, is_wrapped):
    assert failure_cause(ExceptionGroup("tasks", [error]) if is_wrapped else error) == cause
