"""The peer status that a running member tracks."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from ayder.raft.peers.handshake import NEWEST_VERSION
from ayder.runtime.platform import boot_clock_ns
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until


@pytest.mark.slow
async def test_a_member_knows_the_versions_and_the_clocks_of_its_peers(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as cluster:
        await cluster.settle()
        for client in cluster.clients.values():
            facts = client.node.peer_status()
            assert len(facts) == 2
            for peer in facts.values():
                assert peer.newest_version == NEWEST_VERSION and peer.clocks is not None
                age_ms = (boot_clock_ns() - peer.clocks.at_ns) / 1e6
                assert abs(time.time() * 1000 - age_ms - peer.clocks.wall_ms) < 60_000
                assert abs(time.time() * 1000 - age_ms - peer.clocks.log_time_ms) < 60_000


@pytest.mark.slow
async def test_followers_adopt_the_log_time_of_the_leader(tmp_path: Path) -> None:
    """Otherwise the next leader would continue from its own drifted log time."""
    async with three_nodes(tmp_path) as cluster:
        leader, (late, early) = cluster.leader, cluster.followers
        for follower, wrong_ms in ((late, -3_600_000), (early, 3_600_000)):
            clock = follower.node.clocks._log_clock
            clock.follow(clock.now_ms() + wrong_ms)
        await leader.post("/broker/topics", {"name": "t"})
        for follower in (late, early):
            log_time_ms = follower.node.driver.clock_ms
            await until(lambda now_ms=log_time_ms: abs(now_ms() - leader.node.driver.clock_ms()) < 1_000)
