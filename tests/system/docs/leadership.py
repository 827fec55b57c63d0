"""Choose the leader of a cluster, for the pages whose output depends on it."""

from __future__ import annotations

import json

from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking


def make_leader(node: Blocking, node_id: str) -> None:
    """Transfer leadership to a node, and wait until it is ready. On a busy machine, a transfer can time out."""

    def leads() -> bool:
        try:
            state = node.request("GET", "/ready").json
            if state["role"] == "leader":
                return bool(state["ready"])
            if state["leader"]:
                node.request("POST", "/ha/transfer?forward=1", json.dumps({"node_id": node_id}).encode())
        except OSError:  # the node is still starting
            pass
        return False

    wait_for(leads, f"{node_id} does not lead", interval=0.1)
