"""Tracks the feature level that each other member supports, from the peer protocol version it announces.

The cluster raises its feature level only when every member supports the new one. ``model/levels.py`` has each level's
first protocol version.

For a member that is down, the version that it last announced is used, so that it does not block the raise. The versions are
saved on disk, so that this also works after a restart.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from typing import Final

import trio

from ayder.broker.state.machine import StateMachine
from ayder.config.settings import Config
from ayder.model.clocks import next_wake
from ayder.model.entries import NodeId
from ayder.model.levels import LEVELS, level_of_protocol
from ayder.node.cluster import members
from ayder.node.disk.data_directory import DataDirectory
from ayder.raft.driver import Driver
from ayder.raft.peers.handshake import NEWEST_VERSION
from ayder.raft.peers.network import PeerNetwork
from ayder.storage.capabilities import serves_member
from ayder.storage.metadata.json_files import Upgrade, load_peer_versions, save_peer_versions

logger = logging.getLogger("ayder.node")

_SAVE_INTERVAL_S: Final = 1.0


def versions_at_start(config: Config, data: DataDirectory) -> dict[NodeId, int]:
    """Return each member's peer protocol version as known at start-up, before any member has connected.

    This function blocks. It recognises the first start after ``ayder restore --new-cluster`` by a log that has entries but no
    record of the cluster's initial members. Call it before ``restore_state``, which writes that record.
    """
    log = data.log
    if not log.survives_restart:
        return {}
    is_first_start = data.start is not None and data.start.starts == 1
    if is_first_start and serves_member(log) and log.last_index and not log.damaged and not log.founders:
        # This is the first start after `restore --new-cluster`. The cluster may begin serving before all members have connected.
        # Assume that they run this release: the cluster is new, so none of them has been part of it with an older one.
        return dict.fromkeys(members.founders(config), NEWEST_VERSION)
    return load_peer_versions(config.storage.data_dir)


class PeerReleases:
    """Tracks and saves the peer protocol version, and thus the feature level, that each other member supports.

    ``network`` is ``None`` on a standalone node. Nothing is saved if ``data_dir`` is empty.
    """

    def __init__(self, state: StateMachine, driver: Driver, network: PeerNetwork | None, data_dir: str = "") -> None:
        self._state = state
        self._driver = driver
        self._network = network
        self._versions: dict[NodeId, int] = {}
        self._data_dir = data_dir
        self.upgrade: Upgrade | None = None
        """Since when every member has run this release. ``LevelRaiser`` sets it, and it is saved with the versions."""
        self._saved: tuple[dict[NodeId, int], Upgrade | None] = {}, None
        self._save_due = trio.Event()
        if state.level:
            self.level_raised(state.level)

    def assume(self, versions: Mapping[NodeId, int]) -> None:
        """Use these versions, from ``versions_at_start``, for members that have not connected yet."""
        self._versions = dict(versions)

    def connected(self, network: PeerNetwork) -> None:
        """Start using ``network`` after this standalone node has become a cluster member."""
        self._network = network
        if self._state.level:
            self.level_raised(self._state.level)

    def member_levels(self) -> dict[NodeId, int | None]:
        """Return the highest feature level of each other member, including learners; ``None`` if it has never connected."""
        if self._network is None:
            return {}
        consensus = self._driver.consensus
        versions = self._current_versions()
        others = [name for name in consensus.membership.members if name != consensus.node_id]
        return {name: level_of_protocol(versions[name]) if name in versions else None for name in others}

    def _current_versions(self) -> dict[NodeId, int]:
        if self._network is None:
            return {}
        peers = self._network.status().peers
        versions = {name: peer.newest_version or self._versions.get(name, 0) for name, peer in peers.items()}
        self._versions = {name: version for name, version in versions.items() if version}
        return self._versions

    def level_raised(self, level: int) -> None:
        """Reject peers that do not support feature level ``level``, because the log may now hold commands that need it."""
        if self._network is not None:
            self._network.oldest_version = max(self._network.oldest_version, LEVELS[level].first_protocol)

    def save_soon(self) -> None:
        """Save the members' protocol versions now. Called after an election or a membership change, when peers have connected."""
        self._save_due.set()

    async def run(self) -> None:
        """Save the members' protocol versions whenever they change, until cancelled."""
        while self._data_dir:
            self._save_due = trio.Event()
            versions = self._current_versions()
            upgrade = self.upgrade
            if (versions, upgrade) != self._saved:
                try:
                    await trio.to_thread.run_sync(partial(save_peer_versions, self._data_dir, versions, upgrade=upgrade))
                    self._saved = versions, upgrade
                except OSError as error:
                    logger.debug("cannot save the members' protocol versions; retrying", extra={"reason": str(error)})
            with trio.move_on_at(next_wake(trio.current_time(), _SAVE_INTERVAL_S)):
                await self._save_due.wait()
