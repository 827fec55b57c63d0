"""Handlers for `ayder doctor`: the data that it evaluates, raising the feature level, and confirming the clock.

Information about the machine comes from ``node/monitoring/host_info.py``. Other members are reported as this node sees them.
"""

from __future__ import annotations

from typing import Final

import attrs
import trio

from ayder import __version__
from ayder.http.api import admin as api
from ayder.http.api.errors import WRITE_ERRORS
from ayder.http.context import Context, require_ready
from ayder.http.messages import NO_STORE, HandlerResult, Request, Response, Work, json_response
from ayder.http.parsing.parameter_types import Flag
from ayder.http.parsing.params import Query
from ayder.http.router import Route, Scope
from ayder.model.commands import NEWEST_LEVEL
from ayder.model.errors import ErrorCode
from ayder.model.resources import REMEDIES, Resource
from ayder.node.cluster.probes import PeerHealth
from ayder.node.monitoring.host_info import machine_info
from ayder.raft.peers.handshake import NEWEST_VERSION
from ayder.raft.peers.network import PeerClocks, PeerStatus
from ayder.runtime import clocks as system_clocks

MEMBERS: Final = Flag("members", "Also ask the other members for their resources, tokens and state hashes")


def checkup(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    asks_members = MEMBERS.read(Query(request.query))

    async def run() -> Response:
        config = context.config  # the tokens may have been reloaded since start-up
        config = attrs.evolve(config, auth=attrs.evolve(config.auth, tokens=context.authenticator.tokens))
        traffic = context.node.traffic
        machine = await trio.to_thread.run_sync(machine_info, config, traffic.busiest_loop_share, traffic.earliest_throttling)
        health = context.node.placement.probes.health()
        members = [_member(name, peer, health[name]) for name, peer in sorted(context.node.peer_status().items())]
        level = api.FeatureLevel(
            current=context.broker.state.level, newest=NEWEST_LEVEL, raised_in_ms=context.node.level_raiser.remaining_ms
        )
        body: api.Checkup = {
            "ok": True,
            "node_id": config.raft.node_id,
            "release": __version__,
            **machine,
            "anonymous_scopes": context.authenticator.anonymous_scopes,
            "prefix_warnings": context.prefix_warnings,
            "members": members,
            "feature_level": level,
            "memory": await context.node.memory.describe(),
            "resources": await _resources(context),
            "tokens": context.token_traffic.describe(),
            "state_hashes": _state_hashes(context),
        }
        if context.fetcher.key_indexer.index.is_outgrown:
            body["is_key_index_full"] = True
        if asks_members:
            body["member_reports"] = await context.member_reports.collect(request)
        return json_response(body, headers=NO_STORE)

    return Work(run)


async def _resources(context: Context) -> list[api.ResourceUse]:
    described = []
    for resource, use in (await context.resources.measure()).items():
        remedy = use.remedy or REMEDIES[resource]
        described.append(api.ResourceUse(resource=resource, used=use.used, limit=use.limit, unit=use.unit, remedy=remedy))
        if resource is Resource.DISK and context.cleaner.disk.rejects_writes():
            described[-1]["is_full"] = True
    return described


def _state_hashes(context: Context) -> dict[str, str]:
    state = context.broker.state
    hashes = context.broker.recent_hashes.by_index()
    hashes[state.applied_index] = state.state_hash  # it may have come from a checkpoint
    return {str(index): state_hash.hex() for index, state_hash in hashes.items()}


def raise_feature_level(context: Context, _request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``POST /admin/feature-level/raise``: move to this release's feature level without waiting for the delay."""
    require_ready(context)

    async def run() -> Response:
        previous = context.broker.state.level
        await context.node.levels.raise_to(NEWEST_LEVEL)
        return json_response(
            api.FeatureLevelRaised(ok=True, feature_level=NEWEST_LEVEL, previous_level=previous), headers=NO_STORE
        )

    return Work(run)


def _member(name: str, peer: PeerStatus, health: PeerHealth) -> api.Peer:
    return {
        "node_id": name,
        "connected": peer.connected,
        "refusal": peer.refusal or None,
        "older_release": 0 < peer.newest_version < NEWEST_VERSION,  # protocol versions; 0 means unknown
        "clock_ahead_ms": None if peer.clocks is None else _ahead_ms(peer.clocks),
        "round_trip_ms": _milliseconds(health.round_trip_s),
        "sync_ms": _milliseconds(health.sync_s),
    }


def _milliseconds(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * 1000, 3)


def _ahead_ms(clocks: PeerClocks) -> int:
    """Return how many milliseconds a peer's wall clock is ahead of this node's, based on the peer's last report."""
    age_ms = (system_clocks.boot_clock_ns() - clocks.at_ns) // 1_000_000
    return clocks.wall_ms + age_ms - system_clocks.wall_clock_ms()


def confirm_clock(context: Context, _request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``POST /admin/clock/confirm``: accept the wall clock as correct, and count the machine's downtime as elapsed."""
    require_ready(context)
    return json_response(api.ClockConfirmed(ok=True, counted_ms=context.node.clocks.count_downtime()), headers=NO_STORE)


_ADMIN: Final = Scope("admin")
ROUTES = (
    Route(
        "POST",
        "/admin/clock/confirm",
        confirm_clock,
        _ADMIN,
        summary="Confirm the wall clock and count downtime as elapsed",
        response=api.ClockConfirmed,
        errors=(ErrorCode.NOT_SUPPORTED, ErrorCode.NO_QUORUM, ErrorCode.SHUTTING_DOWN),
    ),
    Route(
        "GET",
        "/admin/checkup",
        checkup,
        _ADMIN,
        summary="Get diagnostic data for `ayder doctor`",
        parameters=(MEMBERS,),
        response=api.Checkup,
    ),
    Route(
        "POST",
        "/admin/feature-level/raise",
        raise_feature_level,
        _ADMIN,
        summary="Raise the feature level after an upgrade",
        response=api.FeatureLevelRaised,
        errors=(*WRITE_ERRORS, ErrorCode.NOT_SUPPORTED),
    ),
)
