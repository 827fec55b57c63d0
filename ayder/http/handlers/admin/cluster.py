"""Handlers for cluster membership, node status and leadership transfer (Raft thesis, section 3.10).

Membership changes are handled in ``membership.py``.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final

import msgspec
import trio

from ayder.formats.hosts import ALL_ADDRESSES, ALL_IPV4_ADDRESSES
from ayder.http.api import cluster as api
from ayder.http.api.annotations import LOGGED
from ayder.http.context import Context
from ayder.http.messages import NO_STORE, HandlerResult, Request, Response, Work, json_response
from ayder.http.parsing.params import decode_struct, invalid
from ayder.http.router import Route, Scope
from ayder.model.entries import NodeId
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.consensus import Role

DEFAULT_PRIORITY: Final = 10


class TransferBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /ha/transfer``. Without ``node_id``, the voter with the longest log becomes the leader."""

    node_id: Annotated[str, LOGGED] | msgspec.UnsetType = msgspec.UNSET


# -- describe -----------------------------------------------------------------------------------------------------
def membership(context: Context, _request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``GET /ha/membership``: list the nodes, with bit masks in which bit N stands for node N of that list."""
    consensus = context.broker.driver.consensus
    names = known_nodes(context)
    members = consensus.membership
    state = context.broker.state
    details: api.MembershipDetails = {
        "epoch": context.broker.membership_epoch,
        "joint_active": members.is_joint,
        "voters_old_mask": _mask(names, members.outgoing or members.voters),
        "voters_new_mask": _mask(names, members.voters),
        "learners_mask": _mask(names, members.learners),
        "node_count": len(names),
        "applied_index": state.applied_index,
        "state_hash": state.state_hash.hex(),
        "nodes": [_node_details(context, index, name) for index, name in enumerate(names)],
    }
    return json_response(api.Membership(ok=True, membership=details), headers=NO_STORE)


def known_nodes(context: Context) -> list[NodeId]:
    """Return the ids of all nodes: first the configured ones, whose order never changes, then those added later."""
    configured = [member.id for member in context.config.cluster.nodes]
    return configured + [name for name in context.broker.driver.consensus.membership.members if name not in configured]


def _mask(names: list[NodeId], chosen: tuple[NodeId, ...]) -> int:
    return sum(1 << index for index, name in enumerate(names) if name in chosen)


def _node_details(context: Context, index: int, name: NodeId) -> api.Member:
    consensus = context.broker.driver.consensus
    http = context.config.http
    member = context.config.cluster.member(name)
    added = next((address for address in consensus.membership.addresses if address.node_id == name), None)
    if member is not None:
        advertise_addr = format_address(member.host, member.raft_port)
        priority = member.priority
        http_addr = format_address(*member.client_address)
        http_url = member.client_url
    elif added is not None:
        advertise_addr = added.advertise_addr
        priority = added.priority
        http_addr = added.http_url.partition("://")[2]
        http_url = added.http_url
    else:  # a standalone node, which has no entry in either list
        advertise_addr = None
        priority = DEFAULT_PRIORITY
        host = ALL_IPV4_ADDRESSES if http.host == ALL_ADDRESSES else http.host  # a URL cannot contain `*`
        http_addr = format_address(host, context.node.http_port)
        http_url = f"{context.config.client_scheme}://{http_addr}"
    return {
        "index": index,
        "node_id": name,
        "advertise_addr": advertise_addr,
        "http_addr": http_addr,
        "http_url": http_url,
        "priority": priority,
        "is_voter": consensus.membership.is_voter(name),
        "is_learner": name in consensus.membership.learners,
        "is_leader": name == consensus.leader_id,
    }


def format_address(host: str, port: int) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def nodes(context: Context, _request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``GET /ha/nodes``: return each member's health and URL. Only the leader has it, so followers redirect."""
    require_leader(context)
    consensus = context.broker.driver.consensus
    urls = {name: _node_details(context, index, name)["http_url"] for index, name in enumerate(known_nodes(context))}
    members = context.node.health.judge()["nodes"]
    statuses: list[api.NodeStatus] = [{"node_id": node["node_id"], "http_url": urls[node["node_id"]], **node} for node in members]
    body = api.Nodes(ok=True, leader=consensus.node_id, nodes=statuses)
    if (archive := context.node.archive) is not None:
        body["archive_keeps_versions"] = archive.keeps_versions
    return json_response(body, headers=NO_STORE)


def require_leader(context: Context) -> None:
    """Raise ``AyderError`` (not_leader, no_quorum) unless this node is the leader and has applied its log."""
    broker = context.broker
    if broker.driver.consensus.role is not Role.LEADER or not broker.driver.ready:
        raise broker.not_ready()


# -- leadership ---------------------------------------------------------------------------------------------------
def transfer(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``POST /ha/transfer``. The response is sent once the new leader is known."""
    body = decode_struct(TransferBody, request.body or b"{}")
    consensus = context.broker.driver.consensus
    require_leader(context)
    requested = None if body.node_id is msgspec.UNSET else body.node_id
    if requested is not None and requested not in consensus.voters:
        raise invalid("node_id", f"must be one of the voters: {', '.join(consensus.voters)}")
    return Work(partial(_transfer, context, requested))


async def _transfer(context: Context, requested: NodeId | None) -> Response:
    driver = context.broker.driver
    consensus = context.broker.driver.consensus
    if requested != consensus.node_id:
        term = consensus.current_term
        target = consensus.transfer_leadership(requested)
        driver.advance()
        with trio.move_on_after(3 * context.config.raft.election_timeout_ms / 1000):
            while consensus.transfer_to == target or consensus.leader_id is None:
                await driver.wait_changed()
        if consensus.current_term == term or consensus.leader_id is None:
            raise AyderError(
                ErrorCode.COMMIT_TIMEOUT, f"{target} did not become the leader in time; the transfer may still complete"
            )
    if consensus.leader_id is None:  # the requested node is this one, and it has just stepped down
        raise context.broker.not_ready()
    return json_response(api.Transferred(ok=True, node_id=consensus.leader_id, term=consensus.current_term))


ROUTES = (
    Route("GET", "/ha/membership", membership, Scope("admin"), summary="Get the cluster membership", response=api.Membership),
    Route(
        "GET",
        "/ha/nodes",
        nodes,
        Scope("admin"),
        summary="Get the reachability and replication lag of each node",
        response=api.Nodes,
        errors=(ErrorCode.NO_QUORUM, ErrorCode.SHUTTING_DOWN),
    ),
    Route(
        "POST",
        "/ha/transfer",
        transfer,
        Scope("admin"),
        summary="Transfer leadership to another node",
        request=TransferBody,
        optional_body=True,
        response=api.Transferred,
        errors=(ErrorCode.NO_QUORUM, ErrorCode.COMMIT_TIMEOUT),
    ),
)
