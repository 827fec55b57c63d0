"""Cluster membership: configurations of voters and learners, changes between them, and which one is in effect.

A ``Membership`` is one configuration. A *learner* receives the log but does not vote.

A change of voters takes two log entries. The first is a *joint* configuration, in which every decision needs a majority of the
old voters and a majority of the new ones. The second is the final configuration, with only the new voters. Adding or removing a
learner changes no majority and needs only one entry. A configuration takes effect as soon as it is *appended*, and is rolled back
if the log is truncated.

The payload of a MEMBERSHIP entry has this layout, with little-endian numbers and UTF-8 text::

    payload:   u8 version | voters | outgoing voters | learners | addresses (only in version 2)
    each list: u8 count | items
    name:      u8 length | text
    address:   name | u16 length | peer address | u16 length | client URL | u16 priority

The first three lists hold names. Addresses are stored only for members that were added at run time, and so appear in no settings
file. A configuration without any is written as version 1.

Invariants (guarantee R-14): the names in a list are sorted and unique; a learner never votes; the newest configuration at or
before the end of the log is the one in effect. References: Raft thesis 4.1 - 4.3; Raft paper section 6.
"""

from __future__ import annotations

import io
from collections.abc import Collection, Iterable, Mapping, Sequence

import attrs

from ayder.model.entries import LogIndex, NodeId
from ayder.model.errors import CorruptLog
from ayder.raft.quorum import VoteResult, joint_committed_index, joint_vote

_VERSION = 1
_VERSION_WITH_ADDRESSES = 2
MAX_MEMBERS = 64
# The sizes of the payload's numbers, in bytes.
_U8 = 1
_U16 = 2


def _sorted_names(names: Iterable[NodeId]) -> tuple[NodeId, ...]:
    return tuple(sorted(set(names)))


@attrs.frozen(slots=True, order=True)
class MemberAddress:
    """The addresses of a member that was added at run time."""

    node_id: NodeId
    advertise_addr: str
    """``host:port`` that the other nodes connect to."""
    http_url: str
    """The URL that clients use."""
    priority: int = 10


def _sorted_addresses(addresses: Iterable[MemberAddress]) -> tuple[MemberAddress, ...]:
    return tuple(sorted(addresses))


@attrs.frozen(slots=True)
class Membership:
    """One cluster configuration: the voters and the learners (non-voting members).

    ``outgoing`` holds the old voters during a change of voters (a joint configuration), and is empty otherwise.
    """

    voters: tuple[NodeId, ...] = attrs.field(converter=_sorted_names, default=())
    outgoing: tuple[NodeId, ...] = attrs.field(converter=_sorted_names, default=())
    learners: tuple[NodeId, ...] = attrs.field(converter=_sorted_names, default=())
    addresses: tuple[MemberAddress, ...] = attrs.field(converter=_sorted_addresses, default=())
    """The addresses of the members that were added at run time."""

    def __attrs_post_init__(self) -> None:
        # ``decode`` relies on these assertions to reject an invalid payload.
        assert not set(self.learners) & {*self.voters, *self.outgoing}, self
        assert self.voters or not self.outgoing, self
        addressed = [address.node_id for address in self.addresses]
        assert len(set(addressed)) == len(addressed) and set(addressed) <= set(self.members), self

    @property
    def is_joint(self) -> bool:
        """Whether a change of voters is in progress, so that decisions need a majority of both the old and the new voters."""
        return bool(self.outgoing)

    @property
    def all_voters(self) -> tuple[NodeId, ...]:
        """All voters, including the outgoing ones during a change of voters."""
        return _sorted_names((*self.voters, *self.outgoing)) if self.outgoing else self.voters

    @property
    def members(self) -> tuple[NodeId, ...]:
        """All voters and learners."""
        return _sorted_names((*self.voters, *self.outgoing, *self.learners))

    def is_voter(self, node_id: NodeId) -> bool:
        """Return whether the node is a voter. During a change of voters, outgoing voters count too."""
        return node_id in self.voters or node_id in self.outgoing

    def committed_index(self, match_index: Mapping[NodeId, LogIndex]) -> LogIndex:
        """Return the highest index synced by a majority of the voters and, during a change, of the outgoing voters too."""
        return joint_committed_index(self.voters, self.outgoing, match_index)

    def vote(self, granted: Collection[NodeId], rejected: Collection[NodeId] = ()) -> VoteResult:
        """Return the result of an election in which these nodes have granted and rejected their votes."""
        return joint_vote(self.voters, self.outgoing, granted, rejected)

    def has_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Return whether these nodes include a majority of the voters and, during a change, of the outgoing voters too.

        A joining node knows no voters until it receives a membership entry.
        """
        return bool(self.voters) and self.vote(nodes) is VoteResult.WON

    # -- changes --------------------------------------------------------------------------------------------------
    def with_learner(self, node_id: NodeId, addresses: Collection[MemberAddress] = ()) -> Membership:
        """Return this configuration with one more learner, or raise ``ValueError`` if the learner cannot be added.

        ``addresses`` holds the learner's address and any updated addresses of existing members.
        """
        self._require_not_joint()
        if node_id in self.members:
            raise ValueError(f"{node_id} is a member already")
        if len(self.members) >= MAX_MEMBERS:
            raise ValueError(f"a cluster has at most {MAX_MEMBERS} members")

        updated_members = [address.node_id for address in addresses]
        unchanged_addresses = self._addresses_without(*updated_members)
        return attrs.evolve(self, learners=(*self.learners, node_id), addresses=(*unchanged_addresses, *addresses))

    def promoting(self, *node_ids: NodeId) -> Membership:
        """Return the joint configuration that promotes these learners. Raise ``ValueError`` if any is not a learner."""
        self._require_not_joint()
        for name in node_ids:
            if name not in self.learners:
                raise ValueError(f"{name} is not a learner")
        learners = tuple(name for name in self.learners if name not in node_ids)
        return attrs.evolve(self, voters=(*self.voters, *node_ids), outgoing=self.voters, learners=learners)

    def removing(self, *node_ids: NodeId) -> Membership:
        """Return the configuration without these members, which is joint if any of them is a voter.

        Raises ``ValueError`` if they cannot be removed.
        """
        self._require_not_joint()
        for name in node_ids:
            if name not in self.members:
                raise ValueError(f"{name} is not a member")
        voters = tuple(name for name in self.voters if name not in node_ids)
        if not voters:
            raise ValueError("the last voter cannot be removed")

        removes_voter = voters != self.voters
        outgoing = self.voters if removes_voter else ()
        learners = tuple(name for name in self.learners if name not in node_ids)
        # A removed voter keeps its address for now, because it takes part in the joint configuration.
        removed_learners = [name for name in self.learners if name in node_ids]
        return Membership(voters, outgoing, learners, self._addresses_without(*removed_learners))

    def settled(self) -> Membership:
        """Return the final configuration that follows this joint one: the same without the outgoing voters."""
        assert self.is_joint, self
        removed_voters = [name for name in self.outgoing if name not in self.voters]
        return attrs.evolve(self, outgoing=(), addresses=self._addresses_without(*removed_voters))

    def _addresses_without(self, *node_ids: NodeId) -> tuple[MemberAddress, ...]:
        return tuple(address for address in self.addresses if address.node_id not in node_ids)

    def _require_not_joint(self) -> None:
        if self.is_joint:
            raise ValueError("a change of voters is still in progress")

    # -- encoding -------------------------------------------------------------------------------------------------
    def encode(self) -> bytes:
        """Return the payload of a MEMBERSHIP entry."""
        version = _VERSION_WITH_ADDRESSES if self.addresses else _VERSION
        parts = [bytes([version])]
        for names in (self.voters, self.outgoing, self.learners):
            parts.append(bytes([len(names)]))
            parts += [_encode_text(name, _U8) for name in names]

        if self.addresses:
            parts.append(bytes([len(self.addresses)]))
        for address in self.addresses:
            parts.append(_encode_text(address.node_id, _U8))
            parts.append(_encode_text(address.advertise_addr, _U16))
            parts.append(_encode_text(address.http_url, _U16))
            parts.append(address.priority.to_bytes(_U16, "little"))
        return b"".join(parts)

    @classmethod
    def decode(cls, payload: bytes) -> Membership:
        """Decode a MEMBERSHIP payload. Raise ``CorruptLog`` if it is not a valid configuration."""
        reader = _Reader(payload)
        try:
            version = reader.number(_U8)
            if version not in (_VERSION, _VERSION_WITH_ADDRESSES):
                raise CorruptLog(f"a membership entry has version {version}: a newer release of ayder wrote it")
            voters = reader.names()
            outgoing = reader.names()
            learners = reader.names()
            addresses = reader.addresses() if version == _VERSION_WITH_ADDRESSES else []
            if reader.tell() != len(payload):
                raise CorruptLog("a membership entry has trailing bytes")
            return cls(voters, outgoing, learners, addresses)
        except (EOFError, UnicodeDecodeError, AssertionError) as error:
            raise CorruptLog(f"a membership entry cannot be decoded: {error!r}") from error


def _encode_text(text: str, length_bytes: int) -> bytes:
    """Return the text in UTF-8, preceded by its length as a number of ``length_bytes`` bytes."""
    encoded = text.encode()
    return len(encoded).to_bytes(length_bytes, "little") + encoded


class _Reader(io.BytesIO):
    """Reads the fields of a MEMBERSHIP payload in order. Raises ``EOFError`` if the payload is too short."""

    def _exactly(self, size: int) -> bytes:
        data = self.read(size)
        if len(data) != size:
            raise EOFError("it is truncated")
        return data

    def number(self, size: int) -> int:
        return int.from_bytes(self._exactly(size), "little")

    def text(self, length_bytes: int) -> str:
        length = self.number(length_bytes)
        return self._exactly(length).decode()

    def names(self) -> list[NodeId]:
        count = self.number(_U8)
        return [self.text(_U8) for _ in range(count)]

    def addresses(self) -> list[MemberAddress]:
        count = self.number(_U8)
        return [self._address() for _ in range(count)]

    def _address(self) -> MemberAddress:
        node_id = self.text(_U8)
        advertise_addr = self.text(_U16)
        http_url = self.text(_U16)
        priority = self.number(_U16)
        return MemberAddress(node_id, advertise_addr, http_url, priority)


class MembershipHistory:
    """The configurations in the log, oldest first. The last is in effect; the first comes from a snapshot or bootstrap."""

    current: Membership
    """The configuration in effect."""
    index: LogIndex
    """The index of the entry or snapshot that introduced the current configuration."""

    def __init__(self, base: Membership, base_index: LogIndex, entries: Sequence[tuple[LogIndex, Membership]] = ()) -> None:
        self.restored(base_index, base)
        for index, membership in entries:
            if index > base_index:
                self.appended(index, membership)

    def may_campaign(self, node_id: NodeId, commit_index: LogIndex) -> bool:
        """Return whether a node may start an election: it is a voter in the last committed configuration or in a later one.

        A node whose removal is not committed yet must still campaign, because it may be the only one whose log is long enough to
        win (Raft thesis 4.2.2).
        """
        return any(membership.is_voter(node_id) for membership in self.possible(commit_index))

    def possible(self, commit_index: LogIndex) -> list[Membership]:
        """Return the committed configuration and all later ones, which may still be truncated. The last is in effect."""
        committed = [membership for index, membership in self._history if index <= commit_index]
        uncommitted = [membership for index, membership in self._history if index > commit_index]
        return committed[-1:] + uncommitted

    def appended(self, index: LogIndex, membership: Membership) -> None:
        """Record a configuration that was appended to the log. It takes effect immediately."""
        assert index > self.index, (index, self._history)
        self._history.append((index, membership))
        self.index = index
        self.current = membership

    def truncated(self, first_removed: LogIndex) -> None:
        """Revert to the configuration before ``first_removed``, because the log was truncated from that index."""
        while self.index >= first_removed:
            assert len(self._history) > 1, (first_removed, self._history)  # the first is committed, and never truncated
            self._history.pop()
            self.index, self.current = self._history[-1]

    def restored(self, index: LogIndex, membership: Membership) -> None:
        """Reset the history, because a snapshot has replaced the whole log."""
        self._history = [(index, membership)]
        self.index = index
        self.current = membership

    def at(self, index: LogIndex) -> Membership:
        """Return the configuration in effect at entry ``index``, or the oldest known one if ``index`` precedes it."""
        _, oldest = self._history[0]
        newest_first = (membership for first_index, membership in reversed(self._history) if first_index <= index)
        return next(newest_first, oldest)
