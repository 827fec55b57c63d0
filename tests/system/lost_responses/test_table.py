"""The table detects a program that a lost response misleads, and excuses only what the manual states."""

import contextlib
from http.client import HTTPException

import attrs
import pytest

from tests.system.lost_responses.cell import post
from tests.system.lost_responses.table import Excepted, check_row

pytestmark = pytest.mark.slow

DUPLICATE = Excepted(faults=("drop-response",), request="/produce", failure="stored twice", sentence="at-least-once")


def retry_without_an_idempotency_key(cell):
    for _ in range(2):
        with contextlib.suppress(OSError, HTTPException):
            post(f"{cell.proxy.url}/broker/topics/{cell.name}/produce", 0)
            break
    assert cell.stored() == ["0"], "stored twice"


@pytest.mark.parametrize("fault", ["drop-response", "cut-response", "late", "last"])
def test_a_careless_retry_fails_its_row(node, fault):
    with pytest.raises(AssertionError, match="AssertionError: stored twice"):
        check_row(node, retry_without_an_idempotency_key, fault)


def test_an_excepted_cell_may_fail(node):
    check_row(node, retry_without_an_idempotency_key, "drop-response", [DUPLICATE])


@pytest.mark.parametrize("change", [{"faults": ("last",)}, {"request": "/ack"}, {"failure": "lost"}, {"sentence": "No such"}])
def test_an_exception_needs_its_fault_request_failure_and_sentence(node, change):
    with pytest.raises(AssertionError, match=r"1 of 1 cells failed|does not say"):
        check_row(node, retry_without_an_idempotency_key, "drop-response", [attrs.evolve(DUPLICATE, **change)])
