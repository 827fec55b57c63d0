"""Of several addresses, a command asks the first whose node is ready."""

import json

import pytest

from ayder.cli.commands.admin import backup
from ayder.cli.remote import cluster
from ayder.cli.remote.direct import NoResponse


@pytest.fixture(autouse=True)
def nodes_as_their_ports_say(monkeypatch):
    """Nothing is sent. Port 1 is down, port 2 has a removed node, port 3 has a proxy's error page, and the others are ready."""

    def get(url, _target, _token="", *, timeout_s):
        port = int(url.rpartition(":")[2])
        if port == 1:
            raise NoResponse(f"{url}: Connection refused")
        if port == 3:
            return 502, b"<html>"
        reasons = ["this node was removed"] if port == 2 else []
        return 503 if reasons else 200, json.dumps({"ready": not reasons, "reasons": reasons}).encode()

    monkeypatch.setattr(cluster, "get", get)
    monkeypatch.setattr(backup, "iter_chunks", lambda url, *_, **__: [url[-1].encode()])


@pytest.mark.parametrize(("ports", "source"), [("1234", b"4"), ("254", b"5"), ("132", b"2")])
def test_a_backup_comes_from_a_ready_node_if_there_is_one(ports, source, cli):
    assert cli("backup", "-", "-s", ",".join(f"http://127.0.0.1:{port}" for port in ports)).out == source


@pytest.mark.parametrize("command", [("doctor",), ("backup", "-")])
def test_a_command_is_unavailable_only_if_no_node_responds(command, cli):
    result = cli(*command, "-s", "http://127.0.0.1:1,http://127.0.0.1:3")
    assert result.code == 4
    assert "Connection refused" in result.err
    assert "status 502" in result.err
