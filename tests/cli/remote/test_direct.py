"""Requests to one specific node that does not respond, and how long ``ayder status`` waits for it."""

import socket

import pytest

from ayder.cli.commands.admin import status
from ayder.cli.remote import cluster, direct
from tests.support.waiting import HANG_S


@pytest.fixture
def silent_url():
    """An address that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("send", [direct.get, direct.iter_chunks])
def test_the_connection_is_closed_after_a_timeout(send, silent_url, monkeypatch):
    opened = []
    connect = socket.create_connection

    def connect_and_record(*arguments):
        opened.append(connect(*arguments))
        return opened[-1]

    monkeypatch.setattr(socket, "create_connection", connect_and_record)
    with pytest.raises(direct.NoResponse, match="timed out"):
        list(send(silent_url, "/ready", "", timeout_s=0.05))
    (connection,) = opened
    with connection:
        assert connection.fileno() == -1


@pytest.mark.usefixtures("node")
@pytest.mark.parametrize(("flags", "seconds"), [([], 2), (["--timeout", "30s"], 30), (["--timeout", "2m"], 120)])
def test_status_applies_an_explicit_timeout_to_each_request(flags, seconds, cli, monkeypatch):
    timeouts = {}

    def get_and_record(url, target, token="", *, timeout_s):
        timeouts[target] = timeout_s
        return direct.get(url, target, token, timeout_s=HANG_S)

    monkeypatch.setattr(status, "get", get_and_record)
    monkeypatch.setattr(cluster, "get", get_and_record)
    assert cli("status", "--ready", *flags).code == 0
    assert timeouts == dict.fromkeys(("/ha/membership", "/metrics", "/ready?cluster=1"), seconds)
