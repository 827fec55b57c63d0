"""Handlers of the cluster: who belongs to it, how the nodes stand, transfer of leadership.

Owns: these requests and replies. Must not know: how members are changed (``member_changes.py``), how peers are reached.

Source: docs/http/cluster.md; docs/migrating.md; thesis 3.10.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec
import trio

from ayder.config.settings import MemberConfig
from ayder.http.context import Context
from ayder.http.messages import Answer, Request, Response, Work, json_response
from ayder.http.params import decode_json, invalid
from ayder.http.router import Route, Scope
from ayder.model.entries import NodeId
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.consensus import Role
from ayder.raft.progress import ProgressState

__all__ = ["ROUTES", "TransferBody", "demand_leader", "joined", "known_nodes"]

_NO_STORE: Final = ((b"cache-control", b"no-store"),)


class TransferBody(msgspec.Struct, forbid_unknown_fields=True):
    """``POST /ha/transfer``; without ``node_id`` the voter with the longest log becomes leader."""

    node_id: str | msgspec.UnsetType = msgspec.UNSET


_decode_transfer = msgspec.json.Decoder(TransferBody).decode


# -- describe -----------------------------------------------------------------------------------------------------
def membership(context: Context, _request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """``GET /ha/membership``: the configuration in force here, as bit masks over ``nodes`` and one by one."""
    consensus = context.broker.driver.consensus
    names = known_nodes(context)
    members = consensus.membership
    state = context.broker.state
    facts = {
        "epoch": context.broker.membership_epoch,
        "joint_active": members.is_joint,
        "voters_old_mask": _mask(names, members.outgoing or members.voters),
        "voters_new_mask": _mask(names, members.voters),
        "learners_mask": _mask(names, members.learners),
        "node_count": len(names),
        "applied_index": state.applied_index,
        "state_hash": state.state_hash.hex(),
        "nodes": [_described(context, index, name) for index, name in enumerate(names)],
    }
    return json_response({"ok": True, "membership": facts}, headers=_NO_STORE)


def known_nodes(context: Context) -> list[NodeId]:
    """All nodes: those of the configuration, whose order never changes, then those added later."""
    configured = [member.id for member in context.config.cluster.nodes]
    return configured + [name for name in context.broker.driver.consensus.membership.members if name not in configured]


def _mask(names: list[NodeId], chosen: tuple[NodeId, ...]) -> int:
    return sum(1 << index for index, name in enumerate(names) if name in chosen)


def _described(context: Context, index: int, name: NodeId) -> dict[str, object]:
    consensus, http = context.broker.driver.consensus, context.config.http
    member = context.config.cluster.member(name)
    added = next((one for one in consensus.membership.addresses if one.node_id == name), None)
    if member is None and added is not None:
        where = {
            "advertise_addr": added.advertise_addr,
            "http_addr": added.http_url.partition("://")[2],
            "http_url": added.http_url,
            "priority": added.priority,
        }
    elif member is None:
        own = joined(http.host, http.port)
        scheme = "https" if http.tls_certificate else "http"
        where = {"advertise_addr": None, "http_addr": own, "http_url": f"{scheme}://{own}", "priority": 10}
    else:
        where = _configured(member)
    return {
        "index": index,
        "node_id": name,
        **where,
        "is_voter": consensus.membership.is_voter(name),
        "is_learner": name in consensus.membership.learners,
        "is_leader": name == consensus.leader_id,
    }


def _configured(member: MemberConfig) -> dict[str, object]:
    return {
        "advertise_addr": joined(member.host, member.raft_port),
        "http_addr": joined(*member.client_address),
        "http_url": member.client_url,
        "priority": member.priority,
    }


def joined(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def nodes(context: Context, _request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """``GET /ha/nodes``: how each node stands. Only the leader knows, so a follower refers to it."""
    demand_leader(context)
    consensus = context.broker.driver.consensus
    standing = [{**_named(context, index, name), **_standing(context, name)} for index, name in enumerate(known_nodes(context))]
    return json_response({"ok": True, "leader": consensus.node_id, "nodes": standing}, headers=_NO_STORE)


def _named(context: Context, index: int, name: NodeId) -> dict[str, object]:
    facts = _described(context, index, name)
    roles = {"leader": facts["is_leader"], "voter": facts["is_voter"], "learner": facts["is_learner"]}
    return {
        "node_id": name,
        "http_url": facts["http_url"],
        "role": next((role for role, holds in roles.items() if holds), "none"),
    }


def _standing(context: Context, name: NodeId) -> dict[str, object]:
    """Whether the leader reaches a node, and how much of the log that one lacks."""
    consensus = context.broker.driver.consensus
    if name == consensus.node_id:
        return {"state": "ready", "lag_entries": 0, "reason": None}
    peer = context.node.peer_status().get(name)
    progress = None if consensus.leadership is None else consensus.leadership.progress.get(name)
    lag = None  # after an election it is not known until the node has answered
    if progress and progress.match_index:
        lag = consensus.last_index - progress.match_index
    needs_snapshot = progress is not None and progress.state is ProgressState.SNAPSHOT
    if peer is None or not peer.connected or _is_silent(context, name):
        state = "unreachable"
    elif progress and progress.damaged:
        state = "repairing"
    else:
        state = "behind" if needs_snapshot or (lag or 0) > consensus.limits.catch_up_entries else "ready"
    return {"state": state, "lag_entries": lag, "reason": (peer.refusal or None) if peer else None}


def _is_silent(context: Context, name: NodeId) -> bool:
    """Whether a node has not answered the leader for two election timeouts: one that hangs keeps its connection."""
    lead, raft = context.broker.driver.consensus.leadership, context.config.raft
    if lead is None or name not in lead.progress:
        return False
    return (lead.now - lead.progress[name].last_contact) * raft.tick_ms > 2 * raft.election_timeout_ms


def demand_leader(context: Context) -> None:
    """Raise ``AyderError`` (not_leader, no_quorum) unless this node leads and has applied its log."""
    broker = context.broker
    if broker.driver.consensus.role is not Role.LEADER or not broker.driver.ready:
        raise broker.not_ready()


# -- leadership ---------------------------------------------------------------------------------------------------
def transfer(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """``POST /ha/transfer``: answered when another voter leads."""
    body: TransferBody = decode_json(_decode_transfer, request.body or b"{}")
    consensus = context.broker.driver.consensus
    demand_leader(context)
    wanted = None if body.node_id is msgspec.UNSET else body.node_id
    if wanted is not None and wanted not in consensus.voters:
        raise invalid("node_id", f"must be a voter: {', '.join(consensus.voters)}")
    return Work(partial(_transfer, context, wanted))


async def _transfer(context: Context, wanted: NodeId | None) -> Response:
    driver, consensus = context.broker.driver, context.broker.driver.consensus
    if wanted != consensus.node_id:
        term = consensus.current_term
        target = consensus.transfer_leadership(wanted)
        driver.advance()
        with trio.move_on_after(3 * context.config.raft.election_timeout_ms / 1000):
            while consensus.transfer_to == target or consensus.leader_id is None:
                await driver.wait_moved()
        if consensus.current_term == term or consensus.leader_id is None:
            raise AyderError(ErrorCode.COMMIT_TIMEOUT, f"{target} did not take over in time; it may still")
    return json_response({"ok": True, "node_id": consensus.leader_id, "term": consensus.current_term})


ROUTES = (
    Route("GET", "/ha/membership", membership, Scope("admin"), summary="The nodes of the cluster"),
    Route("GET", "/ha/nodes", nodes, Scope("admin"), summary="Which nodes are reached, and how far each is behind"),
    Route("POST", "/ha/transfer", transfer, Scope("admin"), summary="Let another node lead"),
)
