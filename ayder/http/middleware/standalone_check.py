"""Finds a member that runs as a standalone node, because it was started on a disk snapshot from before its conversion.

Such a node accepts writes outside the cluster, and has no peer listener. So while a member has no peer connection to another, it
requests that member's ``/ready``. The two exchange their epochs (``node/cluster/membership_conflicts.py``) in a header::

    request     Ayder-Membership: <sender's id> <sender's epoch> <signature>
    response    Ayder-Membership: <receiver's epoch>        only from a standalone node
                Ayder-Membership-Signature: <signature>     if the request's signature was right

``/ready`` needs no token, and a stranger must not be able to cause a warning, let alone stop a node. The messages are therefore
signed with the cluster id, which a standalone node chooses at random and keeps when it is converted. A node that has lost its
disk has another id, so only the cluster warns of that one. A node that has been a member before may have an id that anyone can
derive from ``cluster.name``, so it warns too, but does not withdraw.
"""

from __future__ import annotations

import hmac
import re
from typing import Final

import trio

from ayder.config.settings import bracketed
from ayder.http.messages import Headers, Request
from ayder.http.middleware.forwarding import Forwarder
from ayder.http.upstream.connection import UpstreamError
from ayder.model.clocks import next_wake
from ayder.model.entries import NodeId
from ayder.node.cluster.members import may_have_memberships
from ayder.node.node import Node
from ayder.raft.peers.handshake import Epoch

_HEADER: Final = b"ayder-membership"
_SIGNATURE_HEADER: Final = b"ayder-membership-signature"
_CLAIM: Final = re.compile(rb"(?P<claim>(?P<sender>[\w.-]{1,128}) (?P<epoch>\d{1,20})) (?P<signature>[0-9a-f]{64})")
_EPOCH: Final = re.compile(rb"\d{1,20}")
_INTERVAL_S: Final = 2.0


def answer_check(node: Node, request: Request) -> Headers:
    """If ``request`` is a member's check and this node is standalone, record that. Return the headers for the response."""
    if node.members.network is not None:
        return ()
    match = _CLAIM.fullmatch(request.header(_HEADER) or b"")
    if match is None:
        return ()
    epoch = b"%d" % node.broker.membership_epoch
    if not hmac.compare_digest(match["signature"], _sign(node, match["claim"], receiver=node.config.raft.node_id)):
        return ((_HEADER, epoch),)

    sender = match["sender"].decode()
    has_secret_id = not (node.broker.state.membership_index or may_have_memberships(node.config, node.broker.store))
    node.members.conflicts.refused(sender, Epoch(int(match["epoch"]), is_committed=has_secret_id))
    return ((_HEADER, epoch), (_SIGNATURE_HEADER, _sign(node, epoch, receiver=sender)))


async def check_unreachable_members(node: Node, forwarder: Forwarder) -> None:
    """Ask the members without a peer connection whether they are standalone, until cancelled."""
    while True:
        await trio.sleep_until(next_wake(trio.current_time(), _INTERVAL_S))
        has_changed_members = node.broker.membership_epoch > 1
        if not has_changed_members:  # so no member has been converted
            continue
        async with trio.open_nursery() as nursery:
            for name, health in node.placement.member_health().items():
                if health.unreachable_s >= _INTERVAL_S:
                    nursery.start_soon(_check, node, forwarder, name)


async def _check(node: Node, forwarder: Forwarder, peer: NodeId) -> None:
    members = node.members
    url = members.client_urls.get(peer)
    if url is None or members.network is None:
        return
    claim = b"%b %d" % (node.config.raft.node_id.encode(), members.conflicts.claim_for(peer))
    header = (_HEADER, b"%b %b" % (claim, _sign(node, claim, receiver=peer)))
    try:
        response = await forwarder.fetch(url, b"/ready", (header,), host=bracketed(members.network.host_of(peer)))
    except UpstreamError:  # the member is down, which has its own warning
        return
    headers = dict(response.headers)
    epoch = headers.get(_HEADER, b"")
    if headers.get(b"ayder-node") == peer.encode() and _EPOCH.fullmatch(epoch):
        signature = _sign(node, epoch, receiver=node.config.raft.node_id)
        is_signed = hmac.compare_digest(headers.get(_SIGNATURE_HEADER, b""), signature)
        members.conflicts.refused_by(peer, Epoch(int(epoch), is_committed=is_signed))


def _sign(node: Node, claim: bytes, *, receiver: NodeId) -> bytes:
    key = node.broker.store.cluster_id.encode()
    return hmac.digest(key, b"%b %b" % (claim, receiver.encode()), "sha256").hex().encode()
