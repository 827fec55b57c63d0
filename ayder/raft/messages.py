"""The messages between Raft nodes: one frozen class for each request and each answer.

Owns: the fields and their meaning. Must not know: their encoding (``peers/wire.py``), or when they are sent.

Every message carries its sender and a term. That is the sender's current term, so a receiver recognises an outdated message by
one comparison; ``RequestVote`` and ``VoteReply`` say how pre-votes differ. Answers of a follower carry the ``incarnation`` of its
disk and whether it is ``damaged`` (guarantee R-16). Source: paper figures 2 and 13; thesis 3.10 (TimeoutNow), 6.4 (rounds of
heartbeats), 9.6 (pre-vote).
"""

from __future__ import annotations

from typing import NamedTuple

import attrs

from ayder.model.entries import LogEntry, LogIndex, NodeId, Term
from ayder.raft.membership import Membership
from ayder.storage.start_record import HighWater

__all__ = [
    "AppendEntries", "AppendReply", "Barrier", "EntryMark", "FoundingQuery", "FoundingReply", "Heartbeat", "HeartbeatReply",
    "InstallSnapshot", "MembersQuery", "MembersReply", "Message", "Outbound", "PeerReport", "RequestVote", "Snapshot",
    "SnapshotChunk", "SnapshotMeta", "SnapshotRequest", "TimeoutNow", "VoteReply",
]  # fmt: skip


@attrs.frozen(slots=True)
class RequestVote:
    """A candidate asks for a vote in ``term``. With ``pre_vote`` it asks whether it would get one; its own term is one less."""

    term: Term
    sender: NodeId
    last_index: LogIndex
    last_term: Term
    pre_vote: bool = False
    transfer: bool = False
    """The leader asked for this election: followers vote although they hear the leader."""


@attrs.frozen(slots=True)
class VoteReply:
    """The answer to ``RequestVote``. A granted pre-vote carries the term of the asker, a refused one that of the refusing node
    (guarantee R-11)."""

    term: Term
    sender: NodeId
    poll_term: Term
    """The term of the request this answers."""
    granted: bool
    pre_vote: bool = False


@attrs.frozen(slots=True)
class Barrier:
    """The entry up to which a damaged node must be verified and synced, in the term of the message, before it votes again."""

    incarnation: int
    index: LogIndex


@attrs.frozen(slots=True)
class AppendEntries:
    """Entries that follow (``prev_index``, ``prev_term``); without entries it probes the log or tells the commit index."""

    term: Term
    sender: NodeId
    prev_index: LogIndex
    prev_term: Term
    entries: tuple[LogEntry, ...]
    commit_index: LogIndex
    barrier: Barrier | None = None


@attrs.frozen(slots=True)
class AppendReply:
    """The answer to ``AppendEntries`` and ``InstallSnapshot``.

    Accepted: the sender's log equals the leader's up to ``index`` and is synced up to there. Refused: ``index`` is the
    ``prev_index`` that did not match, the hint is the entry to go back to (one round for each term that differs, thesis 3.5).
    """

    term: Term
    sender: NodeId
    accepted: bool
    index: LogIndex
    hint_index: LogIndex = 0
    hint_term: Term = 0
    incarnation: int = 0
    damaged: bool = False


@attrs.frozen(slots=True)
class Heartbeat:
    """The leader is alive. Followers echo ``round``: a majority of echoes proves that it still led when the round began."""

    term: Term
    sender: NodeId
    commit_index: LogIndex
    round: int


@attrs.frozen(slots=True)
class HeartbeatReply:
    """The answer to ``Heartbeat``. ``verified_index``: up to there the sender's log is synced and equals the leader's."""

    term: Term
    sender: NodeId
    round: int
    verified_index: LogIndex
    incarnation: int = 0
    damaged: bool = False


@attrs.frozen(slots=True)
class SnapshotMeta:
    """The position of a snapshot: the state with all entries up to ``index`` applied, and the configuration in force there."""

    index: LogIndex
    term: Term
    membership: Membership
    log_time_ms: int = 0


@attrs.frozen(slots=True)
class Snapshot:
    """A snapshot to install. ``data`` is opaque to consensus; the driver sends a manifest in it (``snapshot_stream.py``)."""

    meta: SnapshotMeta
    data: bytes


@attrs.frozen(slots=True)
class InstallSnapshot:
    """A snapshot for a follower that needs entries which are gone. Answered by an ``AppendReply``."""

    term: Term
    sender: NodeId
    snapshot: Snapshot


@attrs.frozen(slots=True)
class TimeoutNow:
    """The leader hands over to the receiver, which stands for election at once."""

    term: Term
    sender: NodeId


@attrs.frozen(slots=True)
class FoundingQuery:
    """A founder with an empty disk asks another one whether the cluster has begun. It changes nothing at the receiver."""

    term: Term
    sender: NodeId
    incarnation: int


@attrs.frozen(slots=True)
class FoundingReply:
    """The answer to ``FoundingQuery``, valid for that ``incarnation`` of the asker only.

    ``blank``: the sender has no term, no vote and no entry.
    """

    term: Term
    sender: NodeId
    incarnation: int
    blank: bool


@attrs.frozen(slots=True)
class MembersQuery:
    """A node that hears no leader asks for the current members. Handled outside consensus (``node/member_directory.py``)."""

    term: Term
    sender: NodeId


@attrs.frozen(slots=True)
class MembersReply:
    """The answer to ``MembersQuery``: the newest configuration that the sender applied, with the addresses of all members."""

    term: Term
    sender: NodeId
    index: LogIndex
    """The entry that brought the configuration; 0 for the founders."""
    membership: Membership


@attrs.frozen(slots=True)
class EntryMark:
    """The position and log time of an entry, by which histories are told apart (``history.py``)."""

    index: LogIndex
    term: Term
    log_time_ms: int


@attrs.frozen(slots=True)
class PeerReport:
    """What a node is, and what it remembers of the receiver (``rollback.py``). The first message of each connection, then sent
    now and then. The term is the one on the sender's disk; it changes nothing at the receiver."""

    term: Term
    sender: NodeId
    incarnation: int
    starts: int
    """How often the sender was started on its data directory; 0: not known."""
    run_id: int
    """A random number of the sender's process."""
    confirmed_index: LogIndex
    """The last entry that the sender has synced and knows to be committed."""
    last_index: LogIndex
    """The last entry of its log."""
    last_term: Term
    receiver_run_id: int
    """The process of the receiver that the sender knows; 0: none yet."""
    remembered: HighWater
    """What the sender saw of the receiver *before* that process."""
    asks: bool = False
    """Whether the sender wants to be told what the receiver remembers of it."""
    damaged: bool = False
    copied: bool = False
    """Whether it is damaged only because it was started on an older copy of its disk."""
    wall_clock_ms: int = 0
    """The sender's wall clock when the message left, in milliseconds since 1970."""
    log_time_ms: int = 0
    """The sender's log time at that moment. A follower sets its own by that of its leader."""
    erased_index: LogIndex = 0
    """The newest erasure of which the sender's files have nothing left."""
    marks: tuple[EntryMark, ...] = ()
    """A few entries of the sender's log. Empty before protocol version 4."""


@attrs.frozen(slots=True)
class SnapshotRequest:
    """A follower requests bytes of the snapshot it was offered. Handled outside consensus (``snapshot_stream.py``)."""

    term: Term
    sender: NodeId
    index: LogIndex
    """The entry at which the snapshot was taken; it identifies the snapshot."""
    part: int
    """The number of the part in the manifest."""
    offset: int
    length: int
    """Bytes wanted, at least 1."""


@attrs.frozen(slots=True)
class SnapshotChunk:
    """The answer to ``SnapshotRequest``: the bytes, none when the sender does not hold that snapshot."""

    term: Term
    sender: NodeId
    index: LogIndex
    part: int
    offset: int
    data: bytes


Message = (
    RequestVote | VoteReply | AppendEntries | AppendReply | Heartbeat | HeartbeatReply | InstallSnapshot | TimeoutNow
    | SnapshotRequest | SnapshotChunk | FoundingQuery | FoundingReply | MembersQuery | MembersReply | PeerReport
)  # fmt: skip


class Outbound(NamedTuple):
    """A message with its receiver."""

    to: NodeId
    message: Message
