"""Handlers that add, promote and remove cluster members.

The rules for membership changes are in ``raft/membership.py``, and ``node/cluster/conversion.py`` converts a standalone node into
a member.

The configuration lists the addresses of the initial nodes. The address of a node that is added later comes from the request,
and reaches all nodes in the log entry that makes it a member. A node whose disk was replaced needs no membership change,
because it repairs itself (``raft/repair.py``).

Only one change is in progress at a time, and the response is sent when it is committed (``settle``). A change of voters takes
two log entries, and the response waits for both. If the membership is already as requested, the handler only waits until that
membership is committed (``confirm``).

References: Raft thesis, sections 4.1 to 4.4; ADR 0035.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Annotated, Final

import msgspec
import trio

from ayder.config.settings import MemberConfig
from ayder.formats.hosts import is_loopback
from ayder.http.api import cluster as api
from ayder.http.api.annotations import LOGGED
from ayder.http.context import Context
from ayder.http.handlers.admin.cluster import DEFAULT_PRIORITY, format_address, known_nodes, require_leader
from ayder.http.messages import HandlerResult, Request, Response, Work, json_response
from ayder.http.parsing.params import decode_struct, invalid
from ayder.http.router import Route, Scope
from ayder.model.entries import LogIndex, NodeId
from ayder.model.errors import AyderError, ErrorCode
from ayder.node.cluster.members import (
    PeerEndpoint,
    TlsFiles,
    client_urls,
    member_address,
    parse_address,
    peer_addresses,
    peer_endpoint,
)
from ayder.raft.consensus import Consensus
from ayder.raft.membership import MemberAddress
from ayder.raft.membership_change import confirm, settle, with_storage_check

_NODE_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_NO_TIME_MS: Final = 0
"""The timestamp passed for a membership change. Log time never decreases, so the entry gets the previous entry's timestamp."""


class ThisNode(msgspec.Struct, forbid_unknown_fields=True):
    """A standalone node's own settings, required when the first other node is added to it.

    They give the address at which other nodes reach it and, unless that is a loopback address, the paths of its TLS files,
    which are read at every start.
    """

    advertise_addr: str
    http_addr: str | None = None
    tls_ca: str = ""
    tls_certificate: str = ""
    tls_key: str = ""


class MemberBody(msgspec.Struct, forbid_unknown_fields=True):
    """A membership change. ``advertise_addr`` is required to add a node that is not listed in ``cluster.nodes``."""

    node_id: Annotated[str, LOGGED] | None = None
    advertise_addr: str | None = None
    http_addr: str | None = None
    priority: int | None = None
    node_ids: list[Annotated[str, LOGGED]] | None = None
    """Several nodes to promote or remove in one change, given instead of ``node_id``."""
    this_node: ThisNode | None = None


_Change = Callable[[Context, MemberBody, tuple[NodeId, ...], LogIndex], Awaitable[api.ChangeResult]]


def change_membership(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    change = _CHANGES.get(parameters[0])
    if change is None:
        raise AyderError(ErrorCode.ROUTE_NOT_FOUND, "unknown membership change; use add, promote or remove")
    body = decode_struct(MemberBody, request.body)
    names = _names(body)
    if change is _add and body.node_ids is not None:
        raise invalid("node_ids", "applies only to promote and remove; add one node at a time with node_id")
    if change is not _add and body.this_node is not None:
        raise invalid("this_node", "applies only to add")
    require_leader(context)
    return Work(partial(_run_with_timeout, context, change, body, names))


def _names(body: MemberBody) -> tuple[NodeId, ...]:
    if body.node_id is not None and body.node_ids is not None:
        raise invalid("node_ids", "cannot be combined with node_id")
    names = body.node_ids if body.node_id is None else [body.node_id]
    if not names:
        raise AyderError(ErrorCode.MISSING_FIELDS, "node_id: is required unless node_ids is given", parameter="node_id")
    return tuple(dict.fromkeys(names))


async def _run_with_timeout(context: Context, change: _Change, body: MemberBody, names: tuple[NodeId, ...]) -> Response:
    timeout_s = context.config.http.default_produce_timeout_ms / 1000
    with trio.move_on_after(timeout_s):
        result = await with_storage_check(context.broker.driver, partial(change, context, body, names))
        if body.node_id is not None:
            return json_response(api.MembershipChanged(ok=True, node_id=body.node_id, **result))
        return json_response(api.MembershipChanged(ok=True, node_ids=list(names), **result))
    raise AyderError(ErrorCode.COMMIT_TIMEOUT, "the membership change was not committed in time; it may still be committed")


# -- add ----------------------------------------------------------------------------------------------------------
async def _add(context: Context, body: MemberBody, names: tuple[NodeId, ...], stored_index: LogIndex) -> api.ChangeResult:
    driver = context.broker.driver
    conversion = context.node.conversion
    (name,) = names
    consensus = driver.consensus
    member = context.config.cluster.member(name)
    if member is not None:
        _require_same_address(body, member)
    if conversion.endpoint is not None and body.this_node is not None:
        _require_same_endpoint(body.this_node, conversion.endpoint)
    if name in consensus.membership.members:
        await confirm(driver)
    added = next((address for address in consensus.membership.addresses if address.node_id == name), None)
    if member is None and added is not None:
        _require_address_as_added(body, added)
    if name not in consensus.membership.members:  # checked again, because an uncommitted membership may have been discarded
        endpoint = conversion.endpoint
        own_address = None
        if endpoint is None:  # this is a standalone node
            endpoint, own_address = _this_node(context, body)
        scheme = _own_scheme(context, own_address or conversion.address)
        addresses = [] if member is not None else [_address(context, body, name, endpoint, scheme)]
        if own_address is not None:
            await conversion.begin(endpoint, own_address)
        if conversion.address is not None:
            addresses.append(conversion.address)
        await settle(driver, lambda: consensus.add_learner(name, _NO_TIME_MS, addresses, stored_index=stored_index))
    return {"index": known_nodes(context).index(name), "role": "voter" if consensus.membership.is_voter(name) else "learner"}


def _own_scheme(context: Context, own_address: MemberAddress | None) -> str:
    """Return the scheme of this node's client URL. ``own_address`` is given if the node was or is being converted."""
    if own_address is not None:
        url = own_address.http_url
    else:
        url = context.broker.proposer.members.client_urls.get(context.config.raft.node_id, "http:")
    return url.partition(":")[0]


def _address(context: Context, body: MemberBody, name: NodeId, endpoint: PeerEndpoint, scheme: str) -> MemberAddress:
    """Validate and return the address of a new node that is not listed in the configuration. ``scheme`` is the default."""
    if not _NODE_ID.fullmatch(name):
        raise invalid("node_id", "must be 1 to 128 letters, digits, '.', '_' or '-', beginning with a letter or digit")
    if body.advertise_addr is None:
        raise invalid("advertise_addr", "is required, because this node_id is not listed in cluster.nodes")
    priority = DEFAULT_PRIORITY if body.priority is None else body.priority
    if not 0 <= priority <= 1_000:
        raise invalid("priority", "must be from 0 to 1000")
    try:
        address = member_address(name, body.advertise_addr, body.http_addr, priority, scheme)
        _require_usable_address(context, address, endpoint)
    except ValueError as error:
        raise invalid("advertise_addr" if body.http_addr is None else "http_addr", str(error)) from error
    return address


def _require_usable_address(context: Context, address: MemberAddress, endpoint: PeerEndpoint) -> None:
    """Raise ``ValueError`` if another node uses the address, or if it is not a loopback address and TLS is off."""
    config = context.config
    membership = context.broker.driver.consensus.membership
    wanted = parse_address(address.advertise_addr)
    taken = {*peer_addresses(config, membership).values(), endpoint.bind}
    if wanted in taken or address.http_url in client_urls(config, membership).values():
        raise ValueError(f"another node already uses {address.advertise_addr} or {address.http_url}")
    if endpoint.tls is None and not is_loopback(wanted[0]):
        raise ValueError(f"{wanted[0]} is not a loopback address; without cluster.tls_ca, every node must be on loopback")


def _require_same_address(body: MemberBody, member: MemberConfig) -> None:
    """Raise ``AyderError`` if the request's addresses for a node differ from those in the configuration."""
    if body.advertise_addr not in (None, format_address(member.host, member.raft_port)):
        raise invalid("advertise_addr", f"differs from cluster.nodes, which has {format_address(member.host, member.raft_port)}")
    if body.http_addr not in (None, format_address(*member.client_address), member.client_url):
        raise invalid("http_addr", f"differs from cluster.nodes, which has {format_address(*member.client_address)}")


def _require_address_as_added(body: MemberBody, added: MemberAddress) -> None:
    """Raise ``AyderError`` if the request's addresses for a member differ from those with which it was added."""
    advertise_addr = body.advertise_addr or added.advertise_addr
    http_addr = body.http_addr or added.http_url
    scheme = added.http_url.partition(":")[0]
    try:
        given = member_address(added.node_id, advertise_addr, http_addr, added.priority, scheme)
    except ValueError as error:
        raise invalid("advertise_addr" if body.http_addr is None else "http_addr", str(error)) from error
    advice = "nothing was changed. To change an address, remove the member and add it again"
    if given.advertise_addr.lower() != added.advertise_addr.lower():
        raise invalid("advertise_addr", f"differs from the member's address, {added.advertise_addr}; {advice}")
    if given.http_url.lower() != added.http_url.lower():
        raise invalid("http_addr", f"differs from the member's address, {added.http_url}; {advice}")


# -- converting a standalone node ---------------------------------------------------------------------------------
_NEEDS_THIS_NODE: Final = (
    'is required, because this is a standalone node. Set it to {"advertise_addr": "host:port"}, the address at which '
    "the other nodes will reach this one. Unless that is a loopback address, also give the file paths tls_ca, "
    "tls_certificate and tls_key"
)


def _this_node(context: Context, body: MemberBody) -> tuple[PeerEndpoint, MemberAddress]:
    """Return this standalone node's peer endpoint, and the address that it will advertise to the other nodes."""
    config = context.config
    given = body.this_node
    name = config.raft.node_id
    configured = peer_endpoint(config)
    member = config.cluster.member(name)
    if configured is not None and member is not None:
        if given is not None:
            _require_same_endpoint(given, configured)
        return configured, MemberAddress(name, format_address(*configured.bind), member.client_url, member.priority)
    if given is None:
        raise invalid("this_node", _NEEDS_THIS_NODE)
    try:
        host, port = parse_address(given.advertise_addr)
        http_addr = given.http_addr or format_address(host, context.node.http_port)
        address = member_address(name, given.advertise_addr, http_addr, DEFAULT_PRIORITY, config.client_scheme)
    except ValueError as error:
        raise invalid("this_node", str(error)) from error
    return PeerEndpoint((host, port), _tls(context, given, host)), address


def _tls(context: Context, given: ThisNode, host: str) -> TlsFiles | None:
    cluster = context.config.cluster
    files = TlsFiles(given.tls_ca, given.tls_certificate, given.tls_key)
    paths = [files.ca, files.certificate, files.key]
    if any(paths) and not all(paths):
        raise invalid("this_node", "tls_ca, tls_certificate and tls_key must be given together or not at all")
    if any(path and not path.startswith("/") for path in paths):
        raise invalid(
            "this_node", "tls_ca, tls_certificate and tls_key must be absolute paths, because they are read at every start"
        )
    if not any(paths) and cluster.tls_ca:
        files = TlsFiles(cluster.tls_ca, cluster.tls_certificate, cluster.tls_key)
    if files.ca:
        return files
    if not is_loopback(host):
        raise invalid("this_node", f"tls_ca, tls_certificate and tls_key are required, because {host} is not a loopback address")
    return None


def _require_same_endpoint(given: ThisNode, endpoint: PeerEndpoint) -> None:
    """Raise ``AyderError`` if the request's address for this node differs from the one that it listens on."""
    address = format_address(*endpoint.bind)
    if given.advertise_addr != address:
        raise invalid("this_node", f"this node already listens for other members on {address}; that address cannot be changed")


# -- promote and remove -------------------------------------------------------------------------------------------
async def _promote(context: Context, _body: MemberBody, names: tuple[NodeId, ...], stored_index: LogIndex) -> api.ChangeResult:
    driver = context.broker.driver
    consensus = driver.consensus
    if set(names) <= set(consensus.voters):
        await confirm(driver)
    learners = [name for name in names if name not in consensus.voters]
    if learners:
        await _wait_for_catch_up(context, consensus, learners)
        await settle(driver, lambda: consensus.promote(learners, _NO_TIME_MS, stored_index=stored_index))
    return {"role": "voter"}


async def _wait_for_catch_up(context: Context, consensus: Consensus, names: Collection[NodeId]) -> None:
    """Wait up to half the request timeout for the learners to catch up. The promotion itself reports any failure."""

    def is_lagging(name: NodeId) -> bool:
        lead = consensus.leadership
        return lead is not None and name in consensus.membership.learners and not lead.is_caught_up(name)

    with trio.move_on_after(context.config.http.default_produce_timeout_ms / 2000):
        while any(map(is_lagging, names)):
            await context.broker.driver.wait_changed()


async def _remove(context: Context, _body: MemberBody, names: tuple[NodeId, ...], stored_index: LogIndex) -> api.ChangeResult:
    driver = context.broker.driver
    consensus = driver.consensus
    if not set(names) & set(consensus.membership.members):
        await confirm(driver)
    # Skip configured nodes that were already removed. Keep unknown names, so that ``consensus.remove`` reports them as an error.
    removed = [name for name in names if name in consensus.membership.members or context.config.cluster.member(name) is None]
    if removed:
        await settle(driver, lambda: consensus.remove(removed, _NO_TIME_MS, stored_index=stored_index))
    return {"removed": True}


_CHANGES: Final[dict[bytes, _Change]] = {b"add": _add, b"promote": _promote, b"remove": _remove}

ROUTES = (
    Route(
        "POST",
        "/ha/membership/{change}",
        change_membership,
        Scope("admin"),
        summary="Add, promote or remove a node",
        request=MemberBody,
        response=api.MembershipChanged,
        errors=(
            ErrorCode.NOT_SUPPORTED,
            ErrorCode.ROUTE_NOT_FOUND,
            ErrorCode.CHANGE_IN_PROGRESS,
            ErrorCode.STORAGE_FULL,
            ErrorCode.NO_QUORUM,
            ErrorCode.COMMIT_TIMEOUT,
        ),
    ),
)
