"""Resolves cluster members and their addresses, and checks that a data directory belongs to this node.

The nodes in ``cluster.nodes`` bootstrap the cluster and are called its *founders*. Their addresses always come from the
configuration. The addresses of a node that is added later are stored in the membership entry, so every node learns them and
still has them after a restart.

A standalone node that was converted to a cluster may still have its standalone configuration. The missing settings are in the
``member`` file of its data directory, which applies as long as the log names other members. See ADRs 0019 and 0035.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence

import attrs

from ayder.config.settings import Config, bracketed, is_loopback
from ayder.model.entries import LogIndex, NodeId
from ayder.model.errors import CorruptLog
from ayder.raft.consensus import Consensus
from ayder.raft.membership import MemberAddress, Membership
from ayder.storage.capabilities import serves_member
from ayder.storage.interface import LogStore
from ayder.storage.json_files import MemberFile

Address = tuple[str, int]

CONVERSION_ADVICE = (
    "To convert it to a cluster, either start it standalone and add nodes to it (POST /ha/membership/add), or restore "
    "a backup of it on every initial member with `ayder restore --new-cluster`"
)


@attrs.frozen
class TlsFiles:
    """Paths of the files for mutual TLS between nodes (``raft/peers/tls.py``)."""

    ca: str
    certificate: str
    key: str


@attrs.frozen
class PeerEndpoint:
    """The address on which this node listens for peers, and its TLS files."""

    bind: Address
    tls: TlsFiles | None
    """The TLS files, or ``None`` if TLS is off, which requires all nodes to be on loopback."""


def is_member(config: Config) -> bool:
    """Return whether the configuration makes this node a member of a multi-node cluster, or has it join one."""
    return len(config.cluster.nodes) > 1 or bool(config.cluster.join)


def founders(config: Config) -> tuple[NodeId, ...]:
    """Return the initial members, who vote until the log has a membership entry. Empty for a joining node."""
    if config.cluster.join:
        return ()
    return tuple(member.id for member in config.cluster.nodes) or (config.raft.node_id,)


def cluster_id(config: Config) -> bytes:
    """Return the 16-byte cluster id, which is a hash of ``cluster.name`` and thus the same on all members."""
    return hashlib.blake2b(config.cluster.name.encode(), digest_size=16).digest()


def require_same_founders(config: Config, recorded: str, membership_known: bool) -> str:
    """Check that ``cluster.nodes`` still lists the ``recorded`` initial members, and return their ids, comma-separated.

    Raises ``CorruptLog`` if the list has changed. Once the log has a membership entry (``membership_known``),
    ``cluster.nodes`` only supplies addresses and may change.
    """
    now = ",".join(sorted(founders(config)))
    if recorded == config.raft.node_id and recorded != now and not membership_known:
        raise CorruptLog(
            f"this data directory belongs to the standalone node {recorded}, but cluster.nodes lists "
            f"{now or 'no nodes'}: nodes with empty disks would never elect a leader. {CONVERSION_ADVICE}"
        )
    if recorded and recorded != now and not membership_known:
        raise CorruptLog(
            f"cluster.nodes lists {now or 'no nodes'}, but it listed {recorded} when this data directory was created. "
            "Voters cannot be changed by editing the configuration. Restore the previous list, then use POST "
            "/ha/membership/add, promote and remove"
        )
    return recorded or now


def newest_membership(checkpointed: bytes, memberships: Sequence[tuple[LogIndex, Membership]]) -> Membership | None:
    """Return the last of ``memberships``, or else the checkpoint's encoded membership, or ``None`` if there is neither."""
    return memberships[-1][1] if memberships else Membership.decode(checkpointed) if checkpointed else None


def others_in(config: Config, known: Membership | None) -> bool:
    """Return whether the membership ``known`` exists and consists of anything other than just this node."""
    return known is not None and set(known.members) != {config.raft.node_id}


def require_standalone(config: Config, recorded: str, known: Membership | None) -> str:
    """Check that the data directory belongs to a standalone node, and return the initial members to record for it.

    ``known`` is the membership in its log, if any. Raises ``CorruptLog`` for a cluster member's directory, because the node
    would acknowledge writes that the others never get.
    """
    own = config.raft.node_id
    members = recorded.split(",") if known is None else known.members
    others = [name for name in members if name not in ("", own)]
    if others:
        raise CorruptLog(
            f"this data directory belongs to a cluster with {', '.join(others)}, but this node is configured as "
            "standalone. Set cluster.nodes again or, to continue without the other nodes, restore a backup with "
            "`ayder restore --new-cluster`"
        )
    return recorded or (own if config.cluster.nodes else "")


def membership_at(checkpointed: bytes, voters: tuple[NodeId, ...]) -> Membership:
    """Decode the membership from a checkpoint. If ``checkpointed`` is empty, the initial ``voters`` still apply."""
    return Membership.decode(checkpointed) if checkpointed else Membership(voters=voters)


def check_identity(
    config: Config,
    log: LogStore,
    checkpointed: bytes,
    memberships: Sequence[tuple[LogIndex, Membership]],
    kept: MemberFile | None = None,
) -> bool:
    """Check that the log belongs to the configured node, and return whether that node is a cluster member.

    The cluster's initial members are also recorded in the log store. ``checkpointed`` is the encoded membership from the
    checkpoint (empty if there is none), ``memberships`` are the membership entries after the checkpoint, and ``kept`` is the
    ``member`` file. Raises ``CorruptLog`` or ``StoragePoisoned``.
    """
    if not serves_member(log):
        return is_member(config)  # this log store records no founders and never served a member
    known = newest_membership(checkpointed, memberships)
    if is_member(config):
        log.record_founders(require_same_founders(config, log.founders, known is not None))
        return True
    if kept is not None and (others_in(config, known) or (known is None and kept.others_vote)):
        return True
    log.record_founders(require_standalone(config, log.founders, known))
    return False


def may_have_memberships(config: Config, log: LogStore) -> bool:
    """Return whether the log must be scanned for membership entries. A node that was always standalone has none."""
    made_for_a_cluster = log.cluster_id == cluster_id(config).hex()
    return bool(config.cluster.nodes) or made_for_a_cluster or (serves_member(log) and bool(log.founders))


# -- addresses ------------------------------------------------------------------------------------------------------
def parse_address(value: str) -> Address:
    """Parse ``host:port`` or ``[IPv6]:port``. Raises ``ValueError``."""
    found = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9][A-Za-z0-9._-]{0,252})):([0-9]{1,5})", value)
    if found is None or not 0 < int(found[3]) < 65536:
        raise ValueError(f"expected host:port, got {value!r}")
    return found[1] or found[2], int(found[3])


def bind_address(config: Config) -> Address:
    """Return the configured address on which this member listens for peers."""
    if config.cluster.join:
        return parse_address(config.cluster.join)
    own = config.cluster.member(config.raft.node_id)
    assert own is not None, config.raft.node_id
    return own.host, own.raft_port


def peer_endpoint(config: Config, kept: MemberFile | None = None) -> PeerEndpoint | None:
    """Return this node's peer endpoint, or ``None`` if neither the configuration nor the ``member`` file gives one."""
    cluster = config.cluster
    tls = TlsFiles(cluster.tls_ca, cluster.tls_certificate, cluster.tls_key) if cluster.tls_ca else None
    if tls is None and kept is not None and kept.tls_ca:
        tls = TlsFiles(kept.tls_ca, kept.tls_certificate, kept.tls_key)
    if cluster.nodes:
        return PeerEndpoint(bind_address(config), tls)
    return None if kept is None else PeerEndpoint(parse_address(kept.advertise_addr), tls)


def saved_addresses(kept: MemberFile | None) -> tuple[MemberAddress, ...]:
    """Return the other members' addresses from the ``member`` file, for a node that has lost its log."""
    others = () if kept is None else kept.others
    return tuple(MemberAddress(one.node_id, one.advertise_addr, one.http_url) for one in others)


def peer_addresses(config: Config, membership: Membership, told: Sequence[MemberAddress] = ()) -> dict[NodeId, Address]:
    """Return the other nodes' peer addresses: from the configuration, else the log, else those learned from peers (``told``)."""
    found = {one.node_id: parse_address(one.advertise_addr) for one in (*told, *membership.addresses)}
    found |= {member.id: (member.host, member.raft_port) for member in config.cluster.nodes}
    found.pop(config.raft.node_id, None)
    return found


def client_urls(config: Config, membership: Membership, told: Sequence[MemberAddress] = ()) -> dict[NodeId, str]:
    """Return each node's client URL, by node id.

    A URL set explicitly in the configuration overrides the one in the log. A URL derived from the configured host and port
    does not.
    """
    found = {one.node_id: one.http_url for one in (*told, *membership.addresses)}
    return found | {one.id: one.client_url for one in config.cluster.nodes if one.http_url or one.id not in found}


def with_known_addresses(config: Config, membership: Membership) -> Membership:
    """Return ``membership`` with the addresses from this node's configuration filled in."""
    addresses = {one.node_id: one for one in membership.addresses}
    for member in config.cluster.nodes:
        if member.id in membership.members:
            address = f"{bracketed(member.host)}:{member.raft_port}"
            addresses[member.id] = MemberAddress(member.id, address, member.client_url, member.priority)
    return attrs.evolve(membership, addresses=tuple(addresses.values()))


def may_connect(endpoint: PeerEndpoint, told: MemberAddress) -> bool:
    """Return whether this node may connect to an address reported by a peer. Without TLS, only loopback is allowed."""
    try:
        host, _ = parse_address(told.advertise_addr)
    except ValueError:
        return False
    return endpoint.tls is not None or is_loopback(host)


def member_address(node_id: NodeId, advertise_addr: str, http_addr: str | None, priority: int, scheme: str) -> MemberAddress:
    """Build the addresses of a node that is being added. Raises ``ValueError``.

    ``http_addr`` is ``host:port`` or a URL. It defaults to the port after the peer port.
    """
    host, port = parse_address(advertise_addr)
    given = http_addr or f"{bracketed(host)}:{port + 1}"
    found = re.fullmatch(r"(https?)://(.+)", given)
    client_host, client_port = parse_address(found[2] if found else given)
    url = f"{found[1] if found else scheme}://{bracketed(client_host)}:{client_port}"
    return MemberAddress(node_id, f"{bracketed(host)}:{port}", url, priority)


# -- repair -----------------------------------------------------------------------------------------------------------
def stale_directory_message(consensus: Consensus) -> str:
    """Return the message for a node that was started on a stale data directory."""
    known = consensus.rollback.reason or "its peers remember a newer state of it"
    return f"this node was started on a stale copy of its data directory: {known}."


def damage_reasons(consensus: Consensus) -> list[str]:
    """Return the reasons why this member cannot vote, for ``/ready``. The list is empty for an intact node."""
    check = consensus.rollback
    if check.has_other_history:
        unrelated = (
            f"{check.contradiction}, for example because the cluster was bootstrapped again on empty disks or restored "
            "from different sources. This node keeps its data but does not participate in the cluster (reads with "
            "consistency=local still work here). Decide which history to keep: `ayder docs operations/lost-disk`"
        )
        return [unrelated]
    if check.contradiction:
        lost = (
            f"{check.contradiction}: the cluster lost entries that it had acknowledged. This node keeps its data but "
            "does not participate in the cluster. Save the data that the other nodes lack (reads with "
            "consistency=local still work here), then restart this node on an empty data directory"
        )
        return [lost]
    if check.refused_by:
        refusing = ", ".join(sorted(check.refused_by))
        return [
            (
                f"another process runs as {consensus.node_id}, according to {refusing}. One of the two was started on a "
                "copy of the data directory: stop that one"
            )
        ]
    if not consensus.damaged:
        return []
    if consensus.is_stale:
        return [
            (
                f"{stale_directory_message(consensus)} It cannot vote until it has been repaired by a leader that has a "
                "majority of the other nodes"
            )
        ]
    if consensus.hears_leader:
        return ["this node lost data and is being repaired by the leader"]
    missing = ", ".join(consensus.repair.unheard_founders)
    has_begun = any(report.term or report.last_index for report in consensus.memory.reports.values())
    may_be_first_start = consensus.is_blank and missing and not has_begun
    founding = f". If this is the first start of the cluster, it is waiting to hear from {missing}" if may_be_first_start else ""
    return [
        (
            "this node's disk is new or has lost data, so it cannot vote until the other nodes elect a leader that repairs "
            f"it{founding}"
        )
    ]
