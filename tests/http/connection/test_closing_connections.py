"""A connection that a 401 is closing leaves its place to the next client, whichever limit was reached."""

import pytest

from ayder.config.settings import HttpConfig
from ayder.http.connection import admission
from ayder.http.connection.admission import ClientCounter

LIMITS = [("max_connections", "192.0.2.1"), ("max_connections_per_address", "2001:db8::1"), ("max_connections_loopback", "::1")]


@pytest.mark.parametrize(("limit", "address"), LIMITS)
def test_only_a_limited_number_of_closing_connections_are_left_out(limit, address, monkeypatch):
    monkeypatch.setattr(admission, "MAX_CLOSING", 2)
    clients = ClientCounter(HttpConfig(**{limit: 1}))
    for connection in range(3):
        assert clients.admit(address)
        assert clients.is_at_limit(address)
        clients.begin_closing(address, connection)
    assert clients.is_at_limit(address)

    for connection in range(3):
        clients.end_closing(connection)
        clients.leave(address)
    assert [clients.admit(address) for _ in range(2)] == [True, False]
