"""No request takes too much memory or blocks the event loop. Run with ``-s`` to see every measurement."""

import sys

import pytest

from ayder.http.openapi.operations import OPERATIONS
from ayder.http.router import Body, Parsing
from ayder.http.routes import table
from tests.system.limits.cases_costly import COSTLY
from tests.system.limits.costs import measured_node
from tests.system.limits.generator import CASES

ROUTES = {f"{route.method} {route.template}": route for route in table()}
WITH_BODY = [
    name
    for name, route in ROUTES.items()
    if route.body is not Body.CONTROL or (spec := OPERATIONS[route.method, route.template]).body or spec.raw_bodies
]
ALL_CASES = [case for case in (*COSTLY, *CASES) if case.route in WITH_BODY]
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="memory is read from /proc")


def test_a_route_with_a_large_body_declares_that_it_stays_off_the_event_loop():
    large = {name: route for name, route in ROUTES.items() if route.body is not Body.CONTROL}
    undeclared = [name for name, route in large.items() if route.parsing not in (Parsing.METERED, Parsing.NONE)]
    assert not undeclared, "parse the body with threads.parse_body, and set Route.parsing"


def test_every_route_with_a_body_has_a_case():
    assert {case.route for case in ALL_CASES} == set(WITH_BODY)


@needs_linux
@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", ALL_CASES, ids=lambda case: f"{case.name} {case.route}")
def test_the_cost_of_every_case_in_every_encoding(case, tmp_path):
    with measured_node(tmp_path) as runner:
        runner.run(case)
    assert not runner.findings, "\n".join(runner.findings)


@needs_linux
@pytest.mark.soak
@pytest.mark.parametrize("route", WITH_BODY)
def test_the_cost_of_filler_in_every_route(route, tmp_path):
    with measured_node(tmp_path) as runner:
        runner.run_fillers(next(case for case in ALL_CASES if case.route == route))
    assert not runner.findings, "\n".join(runner.findings)
