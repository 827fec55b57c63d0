"""The quick limits test. Run ``python -m tests.system.limits`` for the long one."""

from __future__ import annotations

import pytest

from ayder.http.routes import table
from tests.system.limits.generator import CASES
from tests.system.limits.runner import three_nodes


def test_every_route_that_is_not_a_read_has_a_case_in_the_quick_run():
    writes = {f"{route.method} {route.template}" for route in table() if route.method != "GET"}
    assert {case.route for case in CASES if not case.heavy} == writes


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.extra
def test_three_nodes_accept_requests_at_the_limits_and_refuse_those_beyond(tmp_path):
    with three_nodes(tmp_path, seed=0) as runner:
        for case in CASES:
            if not case.heavy:
                runner.run_edges(case, thorough=False)
        assert not runner.findings, "\n".join(runner.findings)
        assert len(runner.state_hashes()) == 1
        runner.check_nodes("at the end")
