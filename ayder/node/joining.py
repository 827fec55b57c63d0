"""A new node learns the id of the cluster that it joins from the first member that calls it.

Owns: when a node takes another cluster id than the one that ``cluster.name`` gives. Must not know: how peers prove who they are
(``raft/peers/``), how the id is kept (``storage/``).

A cluster that grew from a node alone has the random id of that node's log, which nobody has to copy into a configuration.

Invariant: only a node without a term, a vote or an entry takes another id, while nobody of its own cluster is connected. Source:
ADR 0035.
"""

from __future__ import annotations

import logging
from functools import partial

import trio

from ayder.broker.broker import Broker
from ayder.config.settings import ClusterConfig
from ayder.model.entries import NodeId
from ayder.node.member_directory import MemberDirectory
from ayder.storage.capabilities import can_join_cluster

__all__ = ["Joining"]

logger = logging.getLogger("ayder.node")


class Joining:
    """The attempt of one node."""

    def __init__(self, broker: Broker, directory: MemberDirectory) -> None:
        self._broker = broker
        self._directory = directory
        self._learnt = b""
        self._called = trio.Event()
        if broker.config.cluster.name == ClusterConfig().name:  # else the name says which cluster it is
            directory.foreign_cluster = self._called_by

    def _called_by(self, peer: NodeId, cluster_id: bytes) -> None:
        """A member of ``cluster.nodes`` called this node by its name, in another cluster."""
        consensus, network = self._broker.driver.consensus, self._directory.network
        if self._learnt or not consensus.is_blank or network is None or not can_join_cluster(self._broker.store):
            return
        if any(one.connected or one.connected_to_us for one in network.status().peers.values()):
            return
        logger.info("joins the cluster of a member", extra={"member": peer, "cluster_id": cluster_id.hex()})
        self._learnt = cluster_id
        self._called.set()
        network.join(cluster_id)

    async def run(self) -> None:
        """Keep the id once it is learnt. Ends then; nothing that a member sends is written before."""
        await self._called.wait()
        store = self._broker.store
        assert can_join_cluster(store), store
        await self._broker.driver.between_writes(partial(store.join_cluster, self._learnt.hex()))
