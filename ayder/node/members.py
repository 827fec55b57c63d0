"""Members of the cluster and their addresses, from configuration and log; checks that a data directory belongs to this node.

Owns: which source counts, the identity that a data directory must have, the reasons for which a damaged node is not ready. Must
not know: HTTP, sockets, the rules of a membership change (``raft/membership.py``).

The nodes of ``cluster.nodes`` found the cluster; their addresses are always those of the configuration. The addresses of a node
that is added later are in the membership entry, so every node learns them, and finds them again after a restart.
A node that ran alone and was made the first member of a cluster may still have the configuration of a node alone. What that one
does not say is in the file ``member`` of its data directory, which counts while the log names other members.
Source: ADR 0019, 0035.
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
from ayder.storage.member_file import MemberFile

__all__ = [
    "MAKE_A_CLUSTER", "OwnPlace", "TlsFiles", "bind_address", "check_identity", "client_urls", "cluster_id", "damage_reasons",
    "demand_alone", "demand_founders", "founders", "is_member", "kept_addresses", "located", "may_call", "may_have_memberships",
    "member_address", "membership_at", "newest_membership", "older_copy", "own_place", "parse_address", "peer_addresses",
]  # fmt: skip

Address = tuple[str, int]

MAKE_A_CLUSTER = (
    "To make it the beginning of a cluster, start it alone and add nodes to it (POST /ha/membership/add), or restore a backup "
    "of it on every founder, with `ayder restore --new-cluster`"
)


@attrs.frozen
class TlsFiles:
    """Paths of the files with which a node proves to the others who it is (``raft/peers/tls.py``)."""

    ca: str
    certificate: str
    key: str


@attrs.frozen
class OwnPlace:
    """Where this node listens for the other members, and how they know each other."""

    bind: Address
    tls: TlsFiles | None
    """``None``: all nodes are on this machine."""


def is_member(config: Config) -> bool:
    """Whether this node is a member of a cluster of several nodes, or joins one."""
    return len(config.cluster.nodes) > 1 or bool(config.cluster.join)


def founders(config: Config) -> tuple[NodeId, ...]:
    """The voters of a log without a configuration; empty for a node that joins."""
    if config.cluster.join:
        return ()
    return tuple(member.id for member in config.cluster.nodes) or (config.raft.node_id,)


def cluster_id(config: Config) -> bytes:
    """The id of the cluster: 16 bytes of a hash of its name, the same on all members."""
    return hashlib.blake2b(config.cluster.name.encode(), digest_size=16).digest()


def demand_founders(config: Config, recorded: str, membership_known: bool) -> str:
    """The founders to record for a member. Raises ``CorruptLog`` when ``cluster.nodes`` names others than at the founding.

    Once the log has a configuration (``membership_known``), ``cluster.nodes`` only gives addresses, and may change.
    """
    now = ",".join(sorted(founders(config)))
    if recorded == config.raft.node_id and recorded != now and not membership_known:
        raise CorruptLog(
            f"this directory is that of {recorded} alone, and cluster.nodes names {now or 'nobody'}: nodes with empty disks "
            f"would wait for a leader for ever. {MAKE_A_CLUSTER}"
        )
    if recorded and recorded != now and not membership_known:
        raise CorruptLog(
            f"cluster.nodes names {now or 'nobody'}, and when this directory was made it named {recorded}: who votes is not "
            "changed in the configuration. Put the old nodes back, and use POST /ha/membership/add, promote and remove"
        )
    return recorded or now


def newest_membership(checkpointed: bytes, memberships: Sequence[tuple[LogIndex, Membership]]) -> Membership | None:
    """The configuration in force; ``None`` for a log that never had one. For the arguments see ``check_identity``."""
    return memberships[-1][1] if memberships else Membership.decode(checkpointed) if checkpointed else None


def others_in(config: Config, known: Membership | None) -> bool:
    """Whether a configuration of the log names another node than this one."""
    return known is not None and set(known.members) != {config.raft.node_id}


def demand_alone(config: Config, recorded: str, known: Membership | None) -> str:
    """The founders to record for a node that runs alone; ``known`` is the configuration in its log, if there is one.

    Raises ``CorruptLog`` for the directory of a member: alone it would acknowledge writes that the other members never get.
    """
    own = config.raft.node_id
    members = recorded.split(",") if known is None else known.members
    others = [name for name in members if name not in ("", own)]
    if others:
        raise CorruptLog(
            f"this directory belongs to a cluster with {', '.join(others)}, and the configuration says that this node is alone. "
            "Name its nodes (cluster.nodes) again; to go on without them, restore a backup with `ayder restore --new-cluster`"
        )
    return recorded or (own if config.cluster.nodes else "")


def membership_at(checkpointed: bytes, voters: tuple[NodeId, ...]) -> Membership:
    """The configuration in a checkpointed state; where it has none (empty), ``voters`` founded the cluster and still vote."""
    return Membership.decode(checkpointed) if checkpointed else Membership(voters=voters)


def check_identity(
    config: Config,
    log: LogStore,
    checkpointed: bytes,
    memberships: Sequence[tuple[LogIndex, Membership]],
    kept: MemberFile | None = None,
) -> bool:
    """Check that the log is of the node that the configuration describes, and record the founders for the next start.

    ``checkpointed`` is the membership in the state (empty: none), ``memberships`` are those in the log behind it, ``kept`` is the
    file ``member``. Returns whether the node is a member of a cluster. Raises ``CorruptLog``, ``StoragePoisoned``.
    """
    if not serves_member(log):
        return is_member(config)  # it keeps no founders, and never was a member's
    known = newest_membership(checkpointed, memberships)
    if is_member(config):
        log.record_founders(demand_founders(config, log.founders, known is not None))
        return True
    if kept is not None and (others_in(config, known) or (known is None and kept.others_vote)):
        return True
    log.record_founders(demand_alone(config, log.founders, known))
    return False


def may_have_memberships(config: Config, log: LogStore) -> bool:
    """Whether the log has to be searched for configurations: that of a node that was always alone has none."""
    made_for_a_cluster = log.cluster_id == cluster_id(config).hex()
    return bool(config.cluster.nodes) or made_for_a_cluster or (serves_member(log) and bool(log.founders))


# -- addresses ------------------------------------------------------------------------------------------------------
def parse_address(value: str) -> Address:
    """``host:port`` or ``[v6]:port``. Raises ``ValueError``."""
    found = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9][A-Za-z0-9._-]{0,252})):([0-9]{1,5})", value)
    if found is None or not 0 < int(found[3]) < 65536:
        raise ValueError(f"not host:port: {value!r}")
    return found[1] or found[2], int(found[3])


def bind_address(config: Config) -> Address:
    """The address on which a member listens for the others, as its configuration says."""
    if config.cluster.join:
        return parse_address(config.cluster.join)
    own = config.cluster.member(config.raft.node_id)
    assert own is not None, config.raft.node_id
    return own.host, own.raft_port


def own_place(config: Config, kept: MemberFile | None = None) -> OwnPlace | None:
    """The place of this node as a member; ``None`` when neither the configuration nor the file ``member`` names one."""
    cluster = config.cluster
    tls = TlsFiles(cluster.tls_ca, cluster.tls_certificate, cluster.tls_key) if cluster.tls_ca else None
    if tls is None and kept is not None and kept.tls_ca:
        tls = TlsFiles(kept.tls_ca, kept.tls_certificate, kept.tls_key)
    if cluster.nodes:
        return OwnPlace(bind_address(config), tls)
    return None if kept is None else OwnPlace(parse_address(kept.advertise_addr), tls)


def kept_addresses(kept: MemberFile | None) -> tuple[MemberAddress, ...]:
    """The other members that the file ``member`` names, for a node whose log is lost."""
    others = () if kept is None else kept.others
    return tuple(MemberAddress(one.node_id, one.advertise_addr, one.http_url) for one in others)


def peer_addresses(config: Config, membership: Membership, told: Sequence[MemberAddress] = ()) -> dict[NodeId, Address]:
    """The addresses of the other nodes. The configuration precedes the log, and the log precedes ``told``."""
    found = {one.node_id: parse_address(one.advertise_addr) for one in (*told, *membership.addresses)}
    found |= {member.id: (member.host, member.raft_port) for member in config.cluster.nodes}
    found.pop(config.raft.node_id, None)
    return found


def client_urls(config: Config, membership: Membership, told: Sequence[MemberAddress] = ()) -> dict[NodeId, str]:
    """The URL of each node for clients. One that the configuration only derives from another address gives way to the log's."""
    found = {one.node_id: one.http_url for one in (*told, *membership.addresses)}
    return found | {one.id: one.client_url for one in config.cluster.nodes if one.http_url or one.id not in found}


def located(config: Config, membership: Membership) -> Membership:
    """The same members with all addresses that this node knows, for a node that lacks some."""
    places = {one.node_id: one for one in membership.addresses}
    for member in config.cluster.nodes:
        if member.id in membership.members:
            address = f"{bracketed(member.host)}:{member.raft_port}"
            places[member.id] = MemberAddress(member.id, address, member.client_url, member.priority)
    return attrs.evolve(membership, addresses=tuple(places.values()))


def may_call(place: OwnPlace, told: MemberAddress) -> bool:
    """Whether this node may connect to an address that another node told: without TLS, to loopback only."""
    try:
        host, _ = parse_address(told.advertise_addr)
    except ValueError:
        return False
    return place.tls is not None or is_loopback(host)


def member_address(node_id: NodeId, advertise_addr: str, http_addr: str | None, priority: int, scheme: str) -> MemberAddress:
    """The addresses of a node that is added; clients are on the next port unless ``http_addr`` says otherwise.

    ``http_addr`` is ``host:port`` or a URL. Raises ``ValueError``.
    """
    host, port = parse_address(advertise_addr)
    given = http_addr or f"{bracketed(host)}:{port + 1}"
    found = re.fullmatch(r"(https?)://(.+)", given)
    client_host, client_port = parse_address(found[2] if found else given)
    url = f"{found[1] if found else scheme}://{bracketed(client_host)}:{client_port}"
    return MemberAddress(node_id, f"{bracketed(host)}:{port}", url, priority)


# -- repair -----------------------------------------------------------------------------------------------------------
def older_copy(consensus: Consensus) -> str:
    """What a node says that was started on an older copy of its data directory."""
    known = consensus.rollback.reason or "its peers remembered more of it"
    return f"this node was started on an older copy of its data directory: {known}."


def damage_reasons(consensus: Consensus) -> list[str]:
    """Why a node has no vote though it is a member; empty for one that lost nothing."""
    check = consensus.rollback
    if check.has_other_history:
        unrelated = (
            f"{check.contradiction}, for example because the cluster was founded again on empty disks or restored from different "
            "sources. This node keeps its data and takes no part (reads with consistency=local work here). Decide which history "
            "to keep: `ayder docs operations/lost-disk`"
        )
        return [unrelated]
    if check.contradiction:
        lost = (
            f"{check.contradiction}: the cluster lost entries that it had acknowledged. This node keeps its copy and takes no "
            "part. Save what the others lack (reads with consistency=local work here), then start it on an empty data directory"
        )
        return [lost]
    if check.refused_by:
        refusing = ", ".join(sorted(check.refused_by))
        return [f"{refusing}: another process runs as {consensus.node_id}. One of the two was started on a copy: stop it"]
    if not consensus.damaged:
        return []
    if consensus.is_stale:
        return [f"{older_copy(consensus)} It has no vote until a leader with a majority of the other nodes has repaired it"]
    if consensus.hears_leader:
        return ["this node repairs bytes that its disk lost"]
    missing = ", ".join(consensus.repair.unheard_founders)
    has_begun = any(report.term or report.last_index for report in consensus.memory.reports.values())
    may_be_first_start = consensus.is_blank and missing and not has_begun
    founding = f", or, if this is the first start of the cluster, an answer from {missing}" if may_be_first_start else ""
    return [f"this node's disk is new or lost bytes: it needs a leader that has a majority without this node{founding}"]
