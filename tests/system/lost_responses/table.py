"""The table of lost responses, which tests the guarantees where a program sees them: in its handler, errors and exit status.

A row is a short scenario that uses a client and asserts on the outcome::

    @row()
    def test_a_record_is_stored_once(cell):
        cell.client.topic(cell.name).send("0")
        assert cell.stored() == ["0"]

For each of the proxy's faults, the scenario runs once unharmed, which counts its requests, and then once for each request,
with that request harmed. Each run gets a new ``Cell``. Several run at a time in threads, so a scenario must not patch anything.
"""

import functools
import inspect
import re
import threading
import traceback

import attrs
import pytest

from tests.support.lossy_proxy import FAULTS
from tests.support.soak import in_soak
from tests.system.lost_responses.cell import ROOT, Cell

RESPONSE_FAULTS = ("drop-response", "cut-response", "502", "silence")
"""The node handles the request in time, and the client does not learn the result."""
DELAY_FAULTS = ("late", "last")
"""The node handles the request after its retry."""


@attrs.frozen(kw_only=True)
class Excepted:
    """Cells that may fail, because ``sentence`` on ``page`` of the manual says so."""

    faults: tuple[str, ...]
    request: str
    """A pattern for the method and path of the harmed request."""
    failure: str
    """A pattern for the type and message of the scenario's exception, so that no other failure is excused."""
    sentence: str
    page: str = "docs/reference/guarantees.md"

    def is_documented(self):
        return self.sentence in " ".join((ROOT / self.page).read_text().split())

    def covers(self, fault, outcome):
        is_cell = fault in self.faults and re.search(self.request, outcome.victim or "")
        return is_cell and re.search(self.failure, f"{type(outcome.error).__name__}: {outcome.error}")


@attrs.define
class _Outcome:
    target: int
    victim: str | None = None
    error: BaseException | None = None

    def __str__(self):
        return f"--- request {self.target}, {self.victim}\n{''.join(traceback.format_exception(self.error))}"


def row(*excepted, in_ci=("drop-response",), **options):
    """Turn a scenario into a test with one case for each fault. Its arguments after ``cell`` are fixtures or parameters.

    The faults that are not ``in_ci`` are left to the soak. The ``options`` are those of ``check_row``.
    """

    def decorate(scenario):
        @functools.wraps(scenario)
        def test(node, fault, **arguments):
            check_row(node, functools.partial(scenario, **arguments), fault, excepted, **options)

        _, *others = inspect.signature(scenario).parameters
        names = ["node", "fault", *others]
        test.__signature__ = inspect.Signature([inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names])
        faults = [fault if fault in in_ci else in_soak(fault) for fault in FAULTS]
        return pytest.mark.slow(pytest.mark.parametrize("fault", faults)(test))

    return decorate


def check_row(node, scenario, fault, excepted=(), *, only="", max_requests=16, concurrency=4):
    """Harm each of the first ``max_requests`` requests whose method and path match the pattern ``only``."""
    for exception in excepted:
        assert exception.is_documented(), f"{exception.page} does not say: {exception.sentence}"

    with Cell(node) as unharmed:
        scenario(unharmed)
    requests = [request for request in unharmed.proxy.requests if re.search(only, request)]
    new_cell = functools.partial(Cell, node, fault, only=only)
    outcomes = _run_cells(new_cell, scenario, range(min(len(requests), max_requests)), concurrency)

    failed = [outcome for outcome in outcomes if outcome.error is not None]
    wrong = [outcome for outcome in failed if not any(exception.covers(fault, outcome) for exception in excepted)]
    assert not wrong, f"{len(wrong)} of {len(outcomes)} cells failed when {FAULTS[fault]}\n" + "\n".join(map(str, wrong))
    assert any(outcome.victim for outcome in outcomes), "no request was harmed"


def _run_cells(new_cell, scenario, targets, concurrency):
    slots = threading.Semaphore(concurrency)

    def run(outcome):
        try:
            with slots, new_cell(outcome.target) as cell:
                try:
                    scenario(cell)
                finally:
                    outcome.victim = cell.proxy.victim
        except (Exception, pytest.fail.Exception) as error:
            outcome.error = error

    outcomes = [_Outcome(target) for target in targets]
    # Unlike an executor's threads, these do not keep pytest from exiting if a scenario hangs.
    threads = [threading.Thread(target=run, args=[outcome], daemon=True) for outcome in outcomes]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return outcomes
