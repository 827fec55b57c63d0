"""Handlers that change who belongs to the cluster: add, promote, remove.

Owns: these requests and replies. Must not know: the rules of a change (``raft/membership.py``), how peers are reached, how a node
alone becomes a member (``node/growth.py``).

The configuration names the addresses of the founding nodes. The address of an added node is in the request, and the log entry
that makes it a member carries it to all nodes. A node whose disk was replaced needs none of this: it repairs itself
(``raft/repair.py``).

Invariants: one change at a time; a change is answered when it is committed, a promotion when its joint configuration is over; a
request for a state that holds already changes nothing, and is answered when that state is committed.
Source: docs/http/cluster.md; docs/migrating.md; thesis 4.1 - 4.4; ADR 0035.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, Final

import msgspec
import trio

from ayder.config.settings import MemberConfig, is_loopback
from ayder.http.calls.cluster import demand_leader, joined, known_nodes
from ayder.http.context import Context
from ayder.http.messages import Answer, Request, Response, Work, json_response
from ayder.http.params import decode_json, invalid
from ayder.http.router import Route, Scope
from ayder.model.entries import NodeId
from ayder.model.errors import AyderError, ErrorCode
from ayder.node.members import PeerEndpoint, TlsFiles, client_urls, member_address, parse_address, peer_addresses, peer_endpoint
from ayder.raft.consensus import Consensus
from ayder.raft.membership import MemberAddress
from ayder.raft.membership_change import confirm, settle

__all__ = ["ROUTES", "MemberBody", "ThisNode"]

_NODE_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_NO_TIME_MS: Final = 0
"""An entry gets at least the log time of the entry before it, which is enough for a change of the membership."""


class ThisNode(msgspec.Struct, forbid_unknown_fields=True):
    """What a node that was alone must say of itself when the first other node is added: where the others reach it, and beyond
    this machine the paths of its certificate files, which every start reads again."""

    advertise_addr: str
    http_addr: str | None = None
    tls_ca: str = ""
    tls_certificate: str = ""
    tls_key: str = ""


class MemberBody(msgspec.Struct, forbid_unknown_fields=True):
    """A change of the membership. To add a node that ``cluster.nodes`` does not name, ``advertise_addr`` must be there."""

    node_id: str | None = None
    advertise_addr: str | None = None
    http_addr: str | None = None
    priority: int | None = None
    node_ids: list[str] | None = None
    """Instead of ``node_id``: nodes that are promoted or removed in one change."""
    this_node: ThisNode | None = None


_decode_member = msgspec.json.Decoder(MemberBody).decode
_Change = Callable[[Context, MemberBody, tuple[NodeId, ...]], Awaitable[dict[str, Any]]]


def change_membership(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """``POST /ha/membership/{change}``."""
    change = _CHANGES.get(parameters[0])
    if change is None:
        raise AyderError(ErrorCode.ROUTE_NOT_FOUND, "a membership change is add, promote or remove")
    body: MemberBody = decode_json(_decode_member, request.body)
    names = _names(body)
    if change is _add and body.node_ids is not None:
        raise invalid("node_ids", "is for promote and remove; add one node at a time (node_id)")
    if change is not _add and body.this_node is not None:
        raise invalid("this_node", "is for add")
    demand_leader(context)
    return Work(partial(_bounded, context, change, body, names))


def _names(body: MemberBody) -> tuple[NodeId, ...]:
    if body.node_id is not None and body.node_ids is not None:
        raise invalid("node_ids", "stands instead of node_id")
    names = body.node_ids or ([] if body.node_id is None else [body.node_id])
    if not names:
        raise AyderError(ErrorCode.MISSING_FIELDS, "node_id: is needed, or node_ids", parameter="node_id")
    return tuple(dict.fromkeys(names))


async def _bounded(context: Context, change: _Change, body: MemberBody, names: tuple[NodeId, ...]) -> Response:
    with trio.move_on_after(context.config.http.default_produce_timeout_ms / 1000):
        done = await change(context, body, names)
        named = {"node_id": body.node_id} if body.node_ids is None else {"node_ids": list(names)}
        return json_response({"ok": True, **named, **done})
    raise AyderError(ErrorCode.COMMIT_TIMEOUT, "the change was not committed in time; it may still be")


# -- add ----------------------------------------------------------------------------------------------------------
async def _add(context: Context, body: MemberBody, names: tuple[NodeId, ...]) -> dict[str, Any]:
    driver, growth = context.broker.driver, context.node.growth
    (name,), consensus = names, driver.consensus
    member = context.config.cluster.member(name)
    if member is not None:
        _demand_same_address(body, member)
    if growth.endpoint is not None and body.this_node is not None:
        _demand_same_place(body.this_node, growth.endpoint)
    if name in consensus.membership.members:
        await confirm(driver)
    if name not in consensus.membership.members:
        place, own = (growth.endpoint, None) if growth.endpoint is not None else _this_node(context, body)
        addresses = [] if member is not None else [_address(context, body, name, place)]
        if own is not None:
            await growth.begin(place, own)
        if growth.address is not None:
            addresses.append(growth.address)
        await settle(driver, lambda: consensus.add_learner(name, _NO_TIME_MS, addresses))
    role = "voter" if consensus.membership.is_voter(name) else "learner"
    return {"index": known_nodes(context).index(name), "role": role}


def _address(context: Context, body: MemberBody, name: NodeId, place: PeerEndpoint) -> MemberAddress:
    """The address of a new node that the configuration does not name."""
    broker = context.broker
    if not _NODE_ID.fullmatch(name):
        raise invalid("node_id", "must be 1 to 128 letters, digits, '.', '_' or '-', beginning with a letter or digit")
    if body.advertise_addr is None:
        raise invalid("advertise_addr", "is needed: the configuration does not name this node")
    scheme = broker.client_urls.get(broker.driver.consensus.node_id, "http:").partition(":")[0]
    priority = 10 if body.priority is None else body.priority
    if not 0 <= priority <= 1_000:
        raise invalid("priority", "must be 0 to 1000")
    try:
        address = member_address(name, body.advertise_addr, body.http_addr, priority, scheme)
        _demand_free(context, address, place)
    except ValueError as error:
        raise invalid("advertise_addr" if body.http_addr is None else "http_addr", str(error)) from error
    return address


def _demand_free(context: Context, address: MemberAddress, place: PeerEndpoint) -> None:
    """Raise ``ValueError`` when another node has the address, or when it is not on loopback and there is no TLS."""
    config, membership = context.config, context.broker.driver.consensus.membership
    wanted = parse_address(address.advertise_addr)
    taken = {*peer_addresses(config, membership).values(), place.bind}
    if wanted in taken or address.http_url in client_urls(config, membership).values():
        raise ValueError(f"another node is at {address.advertise_addr} or {address.http_url}")
    if place.tls is None and not is_loopback(wanted[0]):
        raise ValueError(f"without cluster.tls_ca every node must be on loopback; {wanted[0]} is not")


def _demand_same_address(body: MemberBody, member: MemberConfig) -> None:
    """Raise ``AyderError`` when the request gives a node of the configuration another address."""
    if body.advertise_addr not in (None, joined(member.host, member.raft_port)):
        raise invalid("advertise_addr", f"differs from cluster.nodes, which has {joined(member.host, member.raft_port)}")
    if body.http_addr not in (None, joined(*member.client_address), member.client_url):
        raise invalid("http_addr", f"differs from cluster.nodes, which has {joined(*member.client_address)}")


# -- the node that was alone --------------------------------------------------------------------------------------
_NEEDS_THIS_NODE: Final = (
    'is needed, because this node is alone: {"advertise_addr": "host:port"} says where the other nodes are to call it. Beyond '
    "this machine add tls_ca, tls_certificate and tls_key, the paths of its certificate files"
)


def _this_node(context: Context, body: MemberBody) -> tuple[PeerEndpoint, MemberAddress]:
    """The place of this node, which is alone, and what the others are going to know of it."""
    config, given = context.config, body.this_node
    name, configured = config.raft.node_id, peer_endpoint(config)
    member = config.cluster.member(name)
    if configured is not None and member is not None:
        if given is not None:
            _demand_same_place(given, configured)
        return configured, MemberAddress(name, joined(*configured.bind), member.client_url, member.priority)
    if given is None:
        raise invalid("this_node", _NEEDS_THIS_NODE)
    scheme = "https" if config.http.tls_certificate else "http"
    try:
        host, port = parse_address(given.advertise_addr)
        http_addr = given.http_addr or joined(host, config.http.port)
        address = member_address(name, given.advertise_addr, http_addr, 10, scheme)
    except ValueError as error:
        raise invalid("this_node", str(error)) from error
    return PeerEndpoint((host, port), _tls(context, given, host)), address


def _tls(context: Context, given: ThisNode, host: str) -> TlsFiles | None:
    cluster = context.config.cluster
    files = TlsFiles(given.tls_ca, given.tls_certificate, given.tls_key)
    paths = [files.ca, files.certificate, files.key]
    if any(paths) and not all(paths):
        raise invalid("this_node", "tls_ca, tls_certificate and tls_key go together: give all or none")
    if any(path and not path.startswith("/") for path in paths):
        raise invalid("this_node", "tls_ca, tls_certificate and tls_key must be absolute paths: every start reads them")
    if not any(paths) and cluster.tls_ca:
        files = TlsFiles(cluster.tls_ca, cluster.tls_certificate, cluster.tls_key)
    if files.ca:
        return files
    if not is_loopback(host):
        raise invalid("this_node", f"beyond this machine it needs tls_ca, tls_certificate and tls_key; {host} is not on loopback")
    return None


def _demand_same_place(given: ThisNode, place: PeerEndpoint) -> None:
    """Raise ``AyderError`` when the request gives this node another address than it has."""
    if given.advertise_addr != joined(*place.bind):
        raise invalid("this_node", f"this node listens on {joined(*place.bind)} for the other members already")


# -- promote and remove -------------------------------------------------------------------------------------------
async def _promote(context: Context, _body: MemberBody, names: tuple[NodeId, ...]) -> dict[str, Any]:
    driver = context.broker.driver
    consensus = driver.consensus
    if set(names) <= set(consensus.voters):
        await confirm(driver)
    learners = [name for name in names if name not in consensus.voters]
    if learners:
        await _caught_up(context, consensus, learners)
        await settle(driver, lambda: consensus.promote(learners, _NO_TIME_MS))
    return {"role": "voter"}


async def _caught_up(context: Context, consensus: Consensus, names: Collection[NodeId]) -> None:
    """Wait, for half of the timeout, until learners have caught up. Any other obstacle is an error of the change itself."""

    def lacks(name: NodeId) -> bool:
        lead = consensus.leadership
        return lead is not None and name in consensus.membership.learners and not lead.is_caught_up(name)

    with trio.move_on_after(context.config.http.default_produce_timeout_ms / 2000):
        while any(map(lacks, names)):
            await context.broker.driver.wait_moved()


async def _remove(context: Context, _body: MemberBody, names: tuple[NodeId, ...]) -> dict[str, Any]:
    driver = context.broker.driver
    consensus = driver.consensus
    if not set(names) & set(consensus.membership.members):
        await confirm(driver)
    # One that is no member and that no configuration names was never there: the change says so.
    gone = [name for name in names if name in consensus.membership.members or context.config.cluster.member(name) is None]
    if gone:
        await settle(driver, lambda: consensus.remove(gone, _NO_TIME_MS))
    return {"removed": True}


_CHANGES: Final[dict[bytes, _Change]] = {b"add": _add, b"promote": _promote, b"remove": _remove}

ROUTES = (Route("POST", "/ha/membership/{change}", change_membership, Scope("admin"), summary="Add, promote or remove a node"),)
