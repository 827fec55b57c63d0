import pytest

from tests.support.frontends import give_every_server_frontends


@pytest.fixture(params=["direct", "frontend"])
def with_and_without_a_frontend(request, monkeypatch):
    """Run a test twice. The second time, a frontend holds the connections of every server that listens on a socket."""
    if request.param == "frontend":
        give_every_server_frontends(monkeypatch, 1, applications=object)
