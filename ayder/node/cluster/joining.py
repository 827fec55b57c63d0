"""Lets a new node adopt the cluster id of the first member that connects to it.

A cluster that was converted from a standalone node keeps that node's random cluster id, and operators should not have to copy
it into a configuration. A node adopts another id only if it has no term, vote or log entry, and no peer with its current id
is connected (ADR 0035).
"""

from __future__ import annotations

import logging
from functools import partial

import trio

from ayder.config.settings import ClusterConfig, Config
from ayder.model.entries import NodeId
from ayder.node.cluster.member_directory import MemberDirectory
from ayder.raft.driver import Driver
from ayder.storage.interface import GrowingLogStore

logger = logging.getLogger("ayder.node")


class ClusterIdLearner:
    """Adopts and stores the cluster id on a new node. Does nothing if ``cluster.name`` is set, because that determines the id."""

    def __init__(self, config: Config, driver: Driver, store: GrowingLogStore | None, members: MemberDirectory) -> None:
        self._driver = driver
        self._store = store
        self._members = members
        self._adopted_id = b""
        self._adopted = trio.Event()
        if config.cluster.name == ClusterConfig().name:
            members.foreign_cluster = self._on_foreign_cluster

    def _on_foreign_cluster(self, peer: NodeId, cluster_id: bytes) -> None:
        """Handle a peer from ``cluster.nodes`` that addressed this node correctly but has a different cluster id."""
        consensus = self._driver.consensus
        network = self._members.network
        if self._adopted_id or not consensus.is_blank or network is None or self._store is None:
            return
        if any(status.connected or status.connected_to_us for status in network.status().peers.values()):
            return
        logger.info("joining the cluster of a connecting member", extra={"member": peer, "cluster_id": cluster_id.hex()})
        self._adopted_id = cluster_id
        self._adopted.set()
        network.join(cluster_id)

    async def run(self) -> None:
        """Wait until this node adopts another cluster's id, then store the id before any entry from that cluster is written."""
        await self._adopted.wait()
        assert self._store is not None
        await self._driver.between_writes(partial(self._store.join_cluster, self._adopted_id.hex()))
