"""End the epochs of rocket topics without restarting the node."""

from __future__ import annotations

from tests.support.in_process import Client


def restart(client: Client) -> None:
    """Simulate a re-election of this node: the term advances and in-memory records are lost."""
    client.node.driver.consensus.current_term += 1
