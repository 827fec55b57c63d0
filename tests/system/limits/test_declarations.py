"""Every route says how it parses its body."""

import pytest

from ayder.http.router import Body, Parsing
from ayder.http.routes import table

LARGE = [route for route in table() if route.body is not Body.CONTROL]


@pytest.mark.parametrize("route", LARGE, ids=lambda route: f"{route.method} {route.template}")
def test_a_route_with_a_large_body_declares_that_it_stays_off_the_event_loop(route):
    assert route.parsing in (Parsing.METERED, Parsing.NONE), "parse the body with threads.parse_body, and set Route.parsing"
