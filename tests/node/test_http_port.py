"""A node that was started with port 0 advertises the port that it was given."""

import json
import socket
from pathlib import Path

import pytest

from tests.support.ports import free_ports
from tests.support.server import Server
from tests.system.chaos.http_client import Blocking


@pytest.mark.slow
def test_the_bound_port_is_advertised_before_and_after_a_conversion(tmp_path: Path) -> None:
    with Server(tmp_path) as server, socket.socket() as other_node:
        url = server.start()
        client = Blocking(server.port)
        assert json.loads(client.request("GET", "/ha/nodes").body)["nodes"][0]["http_url"] == url

        other_node.bind(("127.0.0.1", 0))
        (peer_port,) = free_ports(1)
        own_address = f"127.0.0.1:{peer_port}"
        other_address = f"127.0.0.1:{other_node.getsockname()[1]}"
        addition = {"node_id": "other", "advertise_addr": other_address, "this_node": {"advertise_addr": own_address}}
        added = client.request("POST", "/ha/membership/add", json.dumps(addition).encode())
        assert added.status == 200, added
        assert json.loads(client.request("GET", "/ha/nodes").body)["nodes"][0]["http_url"] == url
