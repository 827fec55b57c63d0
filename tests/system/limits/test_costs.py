"""No request takes too much memory or blocks the event loop. Run with ``-s`` to see every measurement."""

import sys

import pytest

from ayder.http.router import Body, Parsing
from ayder.http.routes import table
from tests.system.limits.cases_costly import COSTLY, TOPIC
from tests.system.limits.costs import AT_ONCE, MAX_STEP_S, measured_node
from tests.system.limits.generator import CASES, KIB, MIB
from tests.system.limits.measured_node import step_cost_s

ROUTES = {f"{route.method} {route.template}": route for route in table()}
WITH_BODY = [name for name, route in ROUTES.items() if route.body is not Body.CONTROL or route.takes_body]
ALL_CASES = [case for case in (*COSTLY, *CASES) if case.route in WITH_BODY]
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="memory is read from /proc")


def test_a_route_with_a_large_body_declares_that_it_stays_off_the_event_loop():
    large = {name: route for name, route in ROUTES.items() if route.body is not Body.CONTROL}
    undeclared = [name for name, route in large.items() if route.parsing not in (Parsing.METERED, Parsing.NONE)]
    assert not undeclared, "parse the body with threads.parse_body, and set Route.parsing"


def test_every_route_with_a_body_has_a_case():
    assert {case.route for case in ALL_CASES} == set(WITH_BODY)


@pytest.mark.parametrize(
    ("cpu_s", "kernel_s", "page_faults", "is_too_long"),
    [
        pytest.param(0.15, 0.145, 8800, False, id="a small copy on a slow host"),
        pytest.param(0.15, 0.1, 65_000, True, id="a copy of 256 MB"),
        pytest.param(0.15, 0.02, 8800, True, id="computing beside a small copy"),
        pytest.param(0.15, 0.145, 10, True, id="a slow system call"),
    ],
)
def test_only_the_price_of_new_memory_is_fixed(cpu_s, kernel_s, page_faults, is_too_long):
    assert (step_cost_s(cpu_s, kernel_s, page_faults) > MAX_STEP_S) == is_too_long


REPRESENTATIVES = [
    ("sqs_form_message", "POST /", {"text": "accents"}),
    ("sqs_form_message", "POST /", {"text": "percent signs"}),
    ("sqs_json_filler", "POST /", {"filler": "objects", "operation": "SendMessageBatch", "size": 4 * MIB}),
    ("hook_form", "POST /hooks/{name}", {"filler": "accents", "size": 3 * MIB}),
    ("structured_cloud_event", "POST /hooks/{name}/{secret}", {"filler": "nesting", "field": "source"}),
    ("value_of_many_items", f"{TOPIC}/produce", {"kind": "proto", "encoding": "binary", "fields": 900, "size": 16 * KIB}),
    ("value_of_many_items", f"{TOPIC}/decode", {"kind": "proto", "encoding": "binary", "fields": 900, "size": 16 * KIB}),
    ("values_with_a_long_field_name", f"{TOPIC}/decode", {"length": 60_000}),
    ("decoded_filler", f"{TOPIC}/decode", {"filler": "nesting", "size": 5 * MIB}),
]


@needs_linux
@pytest.mark.slow
def test_the_cost_of_representative_requests(tmp_path):
    cases = {(case.name, case.route): case for case in COSTLY}
    with measured_node(tmp_path) as runner:
        samples = [runner.build(cases[name, route], values)[0] for name, route, values in REPRESENTATIVES]
        statuses = [runner.measure(sample).statuses for sample in samples]
        assert 200 in runner.measure(samples[0], AT_ONCE).statuses
    assert statuses == [{200}, {400}, {400}, *[{200}] * 6]
    assert not runner.findings, "\n".join(runner.findings)


@needs_linux
@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("case", ALL_CASES, ids=lambda case: f"{case.name} {case.route}")
def test_the_cost_of_every_case_in_every_encoding(case, tmp_path):
    with measured_node(tmp_path) as runner:
        runner.run(case)
    assert not runner.findings, "\n".join(runner.findings)


@needs_linux
@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("route", WITH_BODY)
def test_the_cost_of_filler_in_every_route(route, tmp_path):
    with measured_node(tmp_path) as runner:
        runner.run_fillers(next(case for case in ALL_CASES if case.route == route))
    assert not runner.findings, "\n".join(runner.findings)
