"""Builds single components on a broker that has no Raft driver, for tests that apply entries by hand."""

from types import SimpleNamespace

from ayder.broker.cleaning.log_cleaner import LogCleaner
from ayder.broker.cleaning.retention import RetentionEnforcer
from ayder.supervision import Supervisor


def cleaner_of(broker, checkpoints):
    """Return a cleaner that can seal segments and write checkpoints, but not collect segments."""
    return LogCleaner(
        config=broker.config,
        state=broker.state,
        driver=SimpleNamespace(),
        store=broker.store,
        capabilities=broker.capabilities,
        proposals=broker.proposals,
        proposer=broker.proposer,
        erased=broker.erased,
        segment_ends=broker.segment_ends,
        size_limits=broker.size_limits,
        checkpoints=checkpoints,
        collectable_index=0,
        clock_ms=lambda: 0,
        supervisor=Supervisor(),
        known_damage=broker.known_damage,
        connected_peers=list,
    )


def retention_of(broker, clock_ms, supervisor):
    return RetentionEnforcer(broker.config, broker.state, broker.store, broker.proposer, broker.size_limits, clock_ms, supervisor)
