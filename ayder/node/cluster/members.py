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

from ayder.config.settings import Config, bracketed
from ayder.formats.hosts import is_loopback
from ayder.model.entries import LogIndex, NodeId
from ayder.model.errors import CorruptLog
from ayder.raft.consensus import Consensus
from ayder.raft.membership import MemberAddress, Membership
from ayder.storage.capabilities import serves_member
from ayder.storage.interface import LogStore
from ayder.storage.metadata.json_files import MEMBER_FILE, MemberFile, lost_member_advice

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
    configured = ",".join(sorted(founders(config)))
    if not recorded or recorded == configured or membership_known:
        return recorded or configured
    if recorded == config.raft.node_id:
        raise CorruptLog(
            f"this data directory belongs to the standalone node {recorded}, but cluster.nodes lists "
            f"{configured or 'no nodes'}: nodes with empty disks would never elect a leader. {CONVERSION_ADVICE}"
        )
    raise CorruptLog(
        f"cluster.nodes lists {configured or 'no nodes'}, but it listed {recorded} when this data directory was created. "
        "Voters cannot be changed by editing the configuration. Restore the previous list, then use POST "
        "/ha/membership/add, promote and remove"
    )


def newest_membership(checkpointed: bytes, memberships: Sequence[tuple[LogIndex, Membership]]) -> Membership | None:
    """Return the newest membership: the last of the log's ``memberships``, else the decoded ``checkpointed``, else ``None``."""
    if memberships:
        return memberships[-1][1]
    return Membership.decode(checkpointed) if checkpointed else None


def require_standalone(config: Config, recorded: str, known: Membership | None) -> str:
    """Check that the data directory belongs to a standalone node, and return the initial members to record for it.

    ``recorded`` has the comma-separated initial members that are already stored, and ``known`` is the membership in the log, if
    any. Raises ``CorruptLog`` for a cluster member's directory, because the node would acknowledge writes that others never get.
    """
    own = config.raft.node_id
    members = recorded.split(",") if known is None else known.members
    others = [name for name in members if name not in ("", own)]
    if others and recorded == own and not config.cluster.nodes:  # it was converted from a standalone node
        directory = config.storage.data_dir
        raise CorruptLog(
            f"this data directory belongs to a cluster with {', '.join(others)}, but this node is configured as "
            f"standalone, and {directory}/{MEMBER_FILE} is missing. {lost_member_advice(directory)}"
        )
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
    member_file: MemberFile | None = None,
) -> bool:
    """Check that the log belongs to the configured node, and return whether that node is a cluster member.

    The cluster's initial members are also recorded in the log store. ``checkpointed`` is the encoded membership from the
    checkpoint (empty if there is none), and ``memberships`` are the membership entries after the checkpoint. Raises
    ``CorruptLog`` or ``StoragePoisoned``.
    """
    if not serves_member(log):
        return is_member(config)  # this kind of log store does not support clusters, so there is nothing to check
    known = newest_membership(checkpointed, memberships)
    if is_member(config):
        log.record_founders(require_same_founders(config, log.founders, known is not None))
        return True
    if member_file is not None:
        has_others = member_file.others_vote if known is None else set(known.members) != {config.raft.node_id}
        if has_others:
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
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9][A-Za-z0-9._-]{0,252})):([0-9]{1,5})", value)
    if match is None or not 0 < int(match[3]) < 65536:
        raise ValueError(f"expected host:port, got {value!r}")
    return match[1] or match[2], int(match[3])


def bind_address(config: Config) -> Address:
    if config.cluster.join:
        return parse_address(config.cluster.join)
    own = config.cluster.member(config.raft.node_id)
    assert own is not None, config.raft.node_id
    return own.host, own.raft_port


def peer_endpoint(config: Config, member_file: MemberFile | None = None) -> PeerEndpoint | None:
    """Return this node's peer endpoint, or ``None`` if neither the configuration nor the ``member`` file gives one."""
    cluster = config.cluster
    tls = TlsFiles(cluster.tls_ca, cluster.tls_certificate, cluster.tls_key) if cluster.tls_ca else None
    if tls is None and member_file is not None and member_file.tls_ca:
        tls = TlsFiles(member_file.tls_ca, member_file.tls_certificate, member_file.tls_key)
    if cluster.nodes:
        return PeerEndpoint(bind_address(config), tls)
    return None if member_file is None else PeerEndpoint(parse_address(member_file.advertise_addr), tls)


def saved_addresses(member_file: MemberFile | None) -> tuple[MemberAddress, ...]:
    """Return the other members' addresses from the ``member`` file, for a node that has lost its log."""
    others = () if member_file is None else member_file.others
    return tuple(MemberAddress(other.node_id, other.advertise_addr, other.http_url) for other in others)


def peer_addresses(config: Config, membership: Membership, fallback: Sequence[MemberAddress] = ()) -> dict[NodeId, Address]:
    """Return the other nodes' peer addresses, each from the configuration, else from ``membership``, else from ``fallback``."""
    addresses = {member.node_id: parse_address(member.advertise_addr) for member in (*fallback, *membership.addresses)}
    addresses |= {member.id: (member.host, member.raft_port) for member in config.cluster.nodes}
    addresses.pop(config.raft.node_id, None)
    return addresses


def client_urls(config: Config, membership: Membership, fallback: Sequence[MemberAddress] = ()) -> dict[NodeId, str]:
    """Return each node's client URL, by node id. ``fallback`` supplies those that ``membership`` lacks.

    The order of precedence is: an explicit ``http_url`` in the configuration, ``membership``, ``fallback``, and finally the
    default URL for the configured host and port.
    """
    urls = {member.node_id: member.http_url for member in (*fallback, *membership.addresses)}
    return urls | {member.id: member.client_url for member in config.cluster.nodes if member.http_url or member.id not in urls}


def with_known_addresses(config: Config, membership: Membership) -> Membership:
    """Return ``membership`` with the addresses from this node's configuration filled in."""
    addresses = {address.node_id: address for address in membership.addresses}
    for member in config.cluster.nodes:
        if member.id in membership.members:
            address = f"{bracketed(member.host)}:{member.raft_port}"
            addresses[member.id] = MemberAddress(member.id, address, member.client_url, member.priority)
    return attrs.evolve(membership, addresses=tuple(addresses.values()))


def may_connect(endpoint: PeerEndpoint, address: MemberAddress) -> bool:
    """Return whether this node may connect to an address reported by a peer. Without TLS, only loopback is allowed."""
    try:
        host, _ = parse_address(address.advertise_addr)
    except ValueError:
        return False
    return endpoint.tls is not None or is_loopback(host)


def member_address(node_id: NodeId, advertise_addr: str, http_addr: str | None, priority: int, scheme: str) -> MemberAddress:
    """Build the addresses of a node that is being added. Raises ``ValueError``.

    ``http_addr`` is ``host:port`` or a URL. It defaults to the port after the peer port.
    """
    host, port = parse_address(advertise_addr)
    http_addr = http_addr or f"{bracketed(host)}:{port + 1}"
    if match := re.fullmatch(r"(https?)://(.+)", http_addr):
        scheme = match[1]
        http_addr = match[2]
    client_host, client_port = parse_address(http_addr)
    url = f"{scheme}://{bracketed(client_host)}:{client_port}"
    return MemberAddress(node_id, f"{bracketed(host)}:{port}", url, priority)


# -- repair -----------------------------------------------------------------------------------------------------------
def stale_directory_message(consensus: Consensus) -> str:
    known = consensus.rollback.reason or "its peers remember a newer state of it"
    return f"this node was started on a stale copy of its data directory: {known}."


def damage_reasons(consensus: Consensus) -> list[str]:
    """Return the reasons why this member cannot vote, for ``/ready``. The list is empty for an intact node."""
    reason = _damage_reason(consensus)
    return [reason] if reason else []


def _damage_reason(consensus: Consensus) -> str:
    check = consensus.rollback
    if check.has_other_history:
        return (
            f"{check.contradiction}, for example because the cluster was bootstrapped again on empty disks or restored "
            "from different sources. This node keeps its data but does not participate in the cluster (reads with "
            "consistency=local still work here). Decide which history to keep: `ayder docs operations/lost-disk`"
        )
    if check.contradiction:
        return (
            f"{check.contradiction}: the cluster lost entries that it had acknowledged. This node keeps its data but "
            "does not participate in the cluster. Save the data that the other nodes lack (reads with "
            "consistency=local still work here), then restart this node on an empty data directory"
        )
    if check.refused_by:
        return (
            f"another process runs as {consensus.node_id}, according to {', '.join(sorted(check.refused_by))}. One of the two "
            "was started on a copy of the data directory: stop that one"
        )
    if not consensus.damaged:
        return ""
    if consensus.is_stale and consensus.repair.agreement is not None:
        _, index = consensus.repair.agreement.min_log_end
        return (
            f"{stale_directory_message(consensus)} The cluster resumes from its most complete log, which ends with entry "
            f"{index}. This node waits for a leader that has that log"
        )
    if consensus.is_stale:
        return (
            f"{stale_directory_message(consensus)} It cannot vote until it has been repaired by a leader that has a "
            "majority of the other nodes"
        )
    if consensus.hears_leader:
        return "this node lost data and is being repaired by the leader; if this lasts, see the leader's warnings"
    reason = "this node's disk is new or has lost data, so it cannot vote until the other nodes elect a leader that repairs it"
    missing = ", ".join(consensus.repair.unheard_founders)
    has_begun = any(report.term or report.last_index for report in consensus.memory.reports.values())
    if consensus.is_blank and missing and not has_begun:
        reason += f". If this is the first start of the cluster, it is waiting to hear from {missing}"
    return reason
