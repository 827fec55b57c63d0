"""Starts a cluster for a test that depends on which node leads, so that a busy machine must not cause an election."""

from tests.system.cluster.local import ELECTION_TIMEOUT_MS

_LONG_ELECTION_TIMEOUT_MS = 5000


def start_with_stable_leader(cluster):
    """Start all nodes and wait until they are ready. A leader other than the last node then survives a pause of a few seconds.

    Until it is restarted, the last node has a short election timeout, so that the first election is quick. It cannot depose
    another leader, because it needs a pre-vote from a node with the long timeout.
    """
    *others, last = cluster.names
    cluster.election_timeouts_ms |= dict.fromkeys(others, _LONG_ELECTION_TIMEOUT_MS)
    cluster.election_timeouts_ms[last] = ELECTION_TIMEOUT_MS
    cluster.start()
    cluster.wait_founded()
    cluster.election_timeouts_ms[last] = _LONG_ELECTION_TIMEOUT_MS
