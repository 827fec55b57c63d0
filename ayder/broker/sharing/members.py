"""Decides which member of a group owns each partition.

A heartbeat says which assignment the member *holds*: it may be handling those records, or have yet to commit them. The response
*offers* the assignment that it should have. A partition moves in three steps::

    the owner is offered an assignment without it --> the owner reports that it holds that one --> the next member is offered it

The second step is skipped if the owner leaves or its lease ends.

Invariant: a partition has at most one *owner*, the member that holds it or was last offered it. Only its commits count,
and those of lapsed members.

**Late heartbeats.** A heartbeat repeats the stamp of the last response, as its *sequence*. One that is no newer than the last
changes nothing, and gets the same response. A member must not adopt an offer after it has sent a further heartbeat, whose lost
response may have withdrawn the offer.

**A release.** A member may always report that it holds nothing. It is offered its share again under a new stamp, so that a
handler which it has abandoned can no longer commit.

**A new leader** knows no members. For one lease it is *recovering*, and lets members keep what they hold, but gives them nothing
else of the topics that existed before. A heartbeat with an earlier leader's sequence may have been delayed for any time. It
therefore only gets a new sequence, and the member is admitted when it repeats that.

**A lapsed member** has lost its lease, or has left because its handler was slow. It may still commit in a partition until that is
reset, or a record whose handler outlasts the lease would be repeated for ever. Several members may thus have read the same
records. The first that moves the offset *overtakes* the others. Their transactions are refused, because those must happen once,
and an owner must release the partition and read it again. Their plain commits still count, since an offset never moves back.

**A filter** makes a member commit past the other records, so the members that read a topic must have the same one. A member gets
nothing of a topic that a *rival*, one with another filter, reads already. It is refused once the rival has sent a further
heartbeat, and so has shown that it was not killed.

**A reset** of a partition's offset makes its owner's position *void*. The owner's commits are then ignored, and it must release
the partition before it gets it again. Every node notes the resets that it applies, in case it leads before the owner has heard.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Collection, Container, Iterator
from typing import Final, NamedTuple

import attrs

from ayder.broker.sharing.assignments import NO_STAMP, NOTHING, Assignment, Committer, Stamp
from ayder.broker.sharing.balancing import Topics, divide
from ayder.broker.sharing.lapsed import Claim, Claims
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import partition_uid, topic_of
from ayder.model.resources import LimitReached, Resource

LEASE_MS: Final = 10_000
_MARGIN_MS: Final = 100
"""How much longer than a lease the leader waits, because a member's clock may run slower than its own."""
_MAX_RESETS: Final = 10_000
_MAX_TIMED_OUT_GROUPS: Final = 10_000
_PROVISIONAL: Final = 0
"""Replaces the applied index in the sequence that a new leader gives to a member before it admits it."""


class Heartbeat(NamedTuple):
    group: str
    name: str
    token: str
    """The name of the request's token."""
    topics: Topics
    sequence: Stamp
    """``NO_STAMP`` in a member's first heartbeat."""
    holds: Assignment
    arrived_ms: int
    """When the request arrived. At any later time, another node may already lead and have renewed other members' leases."""
    filter: str = ""
    """Identifies the member's filter, or its lack of one. It is empty if the client does not say."""


class Offer(NamedTuple):
    """The response to a heartbeat."""

    assignment: Assignment
    sequence: Stamp
    lease_ms: int
    is_provisional: bool = False
    """Whether the member is not admitted until its next heartbeat."""
    awaits_recovery: bool = False
    awaits_owner: bool = False
    """Whether a part of its share must first be released by its owner, or by one that may have been killed."""


@attrs.define(eq=False)
class Member:
    name: str
    token: str
    topics: Topics = ()
    filter: str = ""
    rival_since_ms: int | None = None
    """When it began to wait for a rival, if it does."""
    joined_ms: int = 0
    seen_ms: int = 0
    last_sequence: Stamp | None = None
    """The sequence of the newest heartbeat."""
    held: Assignment = NOTHING
    offer: Offer = Offer(NOTHING, NO_STAMP, 0)
    void: set[int] = attrs.Factory(set)
    """The partitions of ``held`` and ``offer`` in which it may not commit."""
    overtaken: set[int] = attrs.Factory(set)
    """Those in which a lapsed member has committed since it got them."""

    @property
    def partitions(self) -> frozenset[int]:
        offered = self.offer.assignment
        return offered.uids if offered is self.held else self.held.uids | offered.uids

    def reads_with(self, committer: Committer, uid: int) -> bool:
        return any(each.stamp == committer.stamp and uid in each.uids for each in (self.held, self.offer.assignment))

    def reads_any(self, topic_ids: Container[int]) -> bool:
        return any(topic_id in topic_ids for topic_id, _ in self.topics)

    def has_expired(self, now_ms: int) -> bool:
        return now_ms >= self.seen_ms + LEASE_MS + _MARGIN_MS


@attrs.define(eq=False)
class _Group:
    members: dict[str, Member] = attrs.Factory(dict)
    owners: dict[int, str] = attrs.Factory(dict)
    shares: dict[str, list[int]] | None = None
    """The partitions that each member should have, or ``None`` if the members or their topics have changed since."""

    def share_of(self, member: Member) -> list[int]:
        if self.shares is None:
            self.shares = divide({name: each.topics for name, each in self.members.items()}, self.owners)
        return self.shares[member.name]

    def has_silent_owner(self, newcomer: Member, now_ms: int) -> bool:
        """Return whether an owner in a member's topics has sent no heartbeat since that joined, and so may have been killed."""
        if now_ms > newcomer.joined_ms + LEASE_MS + _MARGIN_MS:  # its lease has ended by now
            return False
        topic_ids = dict(newcomer.topics)
        owners = (self.members[name] for uid, name in self.owners.items() if topic_of(uid) in topic_ids)
        return any(owner is not newcomer and owner.seen_ms <= newcomer.joined_ms for owner in owners)

    def release(self, member: Member, uids: Collection[int]) -> None:
        for uid in uids:
            if self.owners.get(uid) == member.name:
                del self.owners[uid]


class Members:
    """The members of all groups. Call ``lead`` before any method other than ``note_reset``."""

    def __init__(self, max_per_token: int) -> None:
        self.term = 0
        self._max_per_token = max_per_token
        self._groups: dict[str, _Group] = {}
        self._by_age = OrderedDict[tuple[str, str], Member]()
        """By group and name. The one that has been silent longest is first."""
        self._per_token = Counter[str]()
        self._recovered_at_ms = 0
        self._inherited_index = 0
        self._first_new_topic_id = 0
        self._responses = 0
        self._resets = OrderedDict[tuple[str, int], int]()
        """By group and partition, the applied index just before the most recent resets."""
        self._claims = Claims()
        self._timeouts = OrderedDict[str, int]()
        """By group, how many of the members that left last did so because their handler had timed out."""

    def lead(self, term: int, applied_index: int, next_topic_id: int, now_ms: int) -> None:
        """Forget all members, because this node has become the leader of ``term``."""
        self.term = term
        self._groups.clear()
        self._by_age.clear()
        self._per_token.clear()
        self._timeouts.clear()
        self._claims = Claims()
        self._recovered_at_ms = now_ms + LEASE_MS + _MARGIN_MS
        self._inherited_index = applied_index
        self._first_new_topic_id = next_topic_id

    # -- heartbeats -----------------------------------------------------------------------------------------------
    def heartbeat(self, beat: Heartbeat, applied_index: int, withheld: Collection[int] = ()) -> Offer:
        """Renew a lease, and offer the member its share of all but the ``withheld`` topic ids.

        This node must have confirmed its leadership since the heartbeat arrived. Raises ``AyderError``.
        """
        self._expire(beat.arrived_ms)
        member = self._find(beat.group, beat.name, beat.token)
        if member is None:
            if beat.sequence != NO_STAMP and not self._may_be_inherited(beat):
                raise _lease_lost(beat.name)
            if beat.sequence > NO_STAMP and beat.sequence.term < self.term:
                lease_ms = max(0, self._recovered_at_ms - _MARGIN_MS - beat.arrived_ms)
                return Offer(beat.holds, self._stamp(_PROVISIONAL), min(lease_ms, LEASE_MS), is_provisional=True)
            member = self._admit(beat)

        if member.last_sequence is None or member.last_sequence < beat.sequence:
            if beat.holds not in (member.held, member.offer.assignment, NOTHING):
                raise _lease_lost(beat.name)
            if member.filter and member.topics != beat.topics:
                beat = beat._replace(topics=self._without_rivals(member, beat))
            self._update(member, beat, self._stamp(applied_index), withheld)
        member.seen_ms = max(member.seen_ms, beat.arrived_ms)
        self._by_age.move_to_end((beat.group, beat.name))
        return member.offer

    def leave(self, group: str, name: str, token: str, *, has_timed_out: bool = False) -> None:
        """Release a member's partitions. Raises ``AyderError`` (forbidden)."""
        if (member := self._find(group, name, token)) is not None:
            self._remove(group, member, has_lapsed=has_timed_out, has_timed_out=has_timed_out)

    def has_peers(self, group: str, name: str) -> bool:
        """Return whether another member could take any partition of this one. A provisional member has none."""
        if (member := self._by_age.get((group, name))) is None:
            return False
        topic_ids = dict(member.topics)
        return any(each is not member and each.reads_any(topic_ids) for each in self._groups[group].members.values())

    def _without_rivals(self, member: Member, beat: Heartbeat) -> Topics:
        """Return those of a heartbeat's topics that no rival reads. Raises ``AyderError`` if a rival is alive."""
        group = self._groups[beat.group]
        added = dict(beat.topics).keys() - dict(member.topics).keys()
        rivals = [each for each in group.members.values() if each.filter not in ("", member.filter) and each.reads_any(added)]
        if member.last_sequence is None and member.held.uids:
            # It is an owner from an earlier leader, so it was first, although this leader has heard of the rivals before.
            for rival in rivals:
                rival.topics = ()
            return beat.topics
        if not rivals:
            member.rival_since_ms = None
            return beat.topics

        if member.rival_since_ms is None:
            member.rival_since_ms = beat.arrived_ms
        for rival in rivals:
            if rival.seen_ms > member.rival_since_ms:
                self._remove(beat.group, member, has_lapsed=True)
                raise _other_filter(beat.group, rival.name)
        taken = added & {topic_id for rival in rivals for topic_id, _ in rival.topics}
        return tuple([(topic_id, count) for topic_id, count in beat.topics if topic_id not in taken])

    def _stamp(self, applied_index: int) -> Stamp:
        self._responses += 1
        return Stamp(self.term, applied_index, self._responses)

    def _find(self, group: str, name: str, token: str) -> Member | None:
        member = self._by_age.get((group, name))
        if member is not None and member.token != token:
            raise AyderError(ErrorCode.FORBIDDEN, f"the member {name!r} belongs to another token; nothing happened")
        return member

    def _is_recovering(self, now_ms: int) -> bool:
        return now_ms < self._recovered_at_ms

    def _may_be_inherited(self, beat: Heartbeat) -> bool:
        """Return whether an unknown member may have a lease from an earlier leader."""
        is_provisional = (beat.sequence.term, beat.sequence.applied_index) == (self.term, _PROVISIONAL)
        is_inherited = (is_provisional or beat.sequence.term < self.term) and beat.holds.stamp.term < self.term
        is_from_before_a_restore = beat.sequence.applied_index > self._inherited_index
        return is_inherited and not is_from_before_a_restore and self._is_recovering(beat.arrived_ms)

    def _admit(self, beat: Heartbeat) -> Member:
        """Add a member, as the owner of what it holds."""
        if self._per_token[beat.token] >= self._max_per_token:
            problem = f"the limit of {self._max_per_token} group members for each token (topics.max_members_per_token) is reached"
            raise LimitReached(Resource.GROUP_MEMBERS, ErrorCode.OVERLOADED, problem)
        member = Member(beat.name, beat.token, filter=beat.filter, joined_ms=beat.arrived_ms, held=beat.holds)
        group = self._groups.setdefault(beat.group, _Group())
        group.members[member.name] = self._by_age[beat.group, member.name] = member
        group.shares = None
        self._per_token[member.token] += 1

        old_topic_ids = {topic_id for topic_id, _ in beat.topics if topic_id < self._first_new_topic_id}
        for uid in beat.holds.uids:
            is_owner = topic_of(uid) in old_topic_ids and group.owners.setdefault(uid, member.name) == member.name
            was_reset = self._resets.get((beat.group, uid), -1) >= beat.holds.stamp.applied_index
            if was_reset or not is_owner:
                member.void.add(uid)
        return member

    def _update(self, member: Member, beat: Heartbeat, stamp: Stamp, withheld: Collection[int]) -> None:
        """Note what a member holds, and make it a new offer."""
        group = self._groups[beat.group]
        owned_before = member.partitions
        member.last_sequence = beat.sequence
        member.held = beat.holds
        member.void &= member.held.uids
        member.overtaken &= member.held.uids
        if member.topics != beat.topics:
            member.topics = beat.topics
            group.shares = None

        # Partitions with a lower uid may have an owner that this leader has not heard from.
        first_known_uid = partition_uid(self._first_new_topic_id, 0) if self._is_recovering(beat.arrived_ms) else 0
        share = group.share_of(member)
        unknown = {uid for uid in share if uid < first_known_uid} if first_known_uid else set()
        due = set(share) - unknown
        if first_known_uid:
            due |= {uid for uid in member.held.uids if uid < first_known_uid}
        if withheld:
            due = {uid for uid in due if topic_of(uid) not in withheld}
        current = due - member.void - member.overtaken
        name = member.name
        owners = group.owners
        available = frozenset([uid for uid in current if owners.get(uid, name) == name])
        may_follow_a_kill = not available and group.has_silent_owner(member, beat.arrived_ms)

        # An unchanged set keeps its stamp, or the member would start again for nothing.
        assignment = member.held
        if available != assignment.uids:
            assignment = Assignment(stamp, available) if available else NOTHING
        member.offer = Offer(
            assignment,
            stamp,
            LEASE_MS,
            awaits_recovery=not unknown <= available,
            awaits_owner=available != due or may_follow_a_kill or member.rival_since_ms is not None,
        )
        group.release(member, owned_before - member.partitions)
        group.owners.update(dict.fromkeys(available, member.name))

    def _expire(self, now_ms: int) -> None:
        while self._by_age:
            (group, _), oldest = next(iter(self._by_age.items()))
            if not oldest.has_expired(now_ms):
                return
            self._remove(group, oldest, has_lapsed=True)

    def forget_expired(self, now_ms: int) -> None:
        """Free the memory of silent members. It spares any that a heartbeat which has already arrived may still find alive."""
        self._expire(now_ms - LEASE_MS)

    def _remove(self, group_name: str, member: Member, *, has_lapsed: bool = False, has_timed_out: bool = False) -> None:
        earlier_timeouts = self._timeouts.pop(group_name, 0)
        if has_timed_out:
            self._timeouts[group_name] = earlier_timeouts + 1
            if len(self._timeouts) > _MAX_TIMED_OUT_GROUPS:
                self._timeouts.popitem(last=False)

        group = self._groups[group_name]
        if has_lapsed:
            for assignment in {member.held, member.offer.assignment}:
                committer = Committer(member.name, assignment.stamp)
                for uid in assignment.uids - member.void:
                    self._claims.add(group_name, uid, Claim(committer, is_overtaken=uid in member.overtaken))
        group.release(member, member.partitions)
        group.shares = None
        del group.members[member.name]
        del self._by_age[group_name, member.name]
        if not group.members:
            del self._groups[group_name]
        self._per_token[member.token] -= 1
        if not self._per_token[member.token]:
            del self._per_token[member.token]

    # -- commits --------------------------------------------------------------------------------------------------
    def may_commit(self, group: str, committer: Committer, uid: int, now_ms: int, *, is_plain: bool = False) -> bool:
        """Return whether a member's transaction counts in a partition, or with ``is_plain``, its commit outside one.

        Any token may ask, because one that may commit for the group can also do so without naming a member. Raises
        ``AyderError`` (member_unknown) if this leader cannot tell yet.
        """
        member = self._by_age.get((group, committer.name))
        term = committer.stamp.term
        is_inherited = member is None and term < self.term and self._is_recovering(now_ms)
        if is_inherited or term > self.term:
            text = f"the leader has changed, and needs a heartbeat from the member {committer.name!r} first; nothing happened"
            raise AyderError(ErrorCode.MEMBER_UNKNOWN, text)
        if member is not None and member.reads_with(committer, uid):
            return uid not in member.void and (is_plain or uid not in member.overtaken)
        return any(claim.committer == committer and (is_plain or not claim.is_overtaken) for claim in self._claims.on(group, uid))

    def has_other_owner(self, group: str, committer: Committer, uid: int) -> bool:
        """Return whether a partition has an owner that has not read it with this committer's assignment."""
        owner = self._owner(group, uid)
        return owner is not None and not owner.reads_with(committer, uid)

    def note_commit(self, group: str, committer: Committer, uid: int) -> None:
        """Let a member overtake the others that have read a partition. Call this when its commit is accepted."""
        for claim in self._claims.on(group, uid):
            claim.is_overtaken |= claim.committer != committer
        owner = self._owner(group, uid)
        if owner is not None and not owner.reads_with(committer, uid):
            owner.overtaken.add(uid)

    def _owner(self, group: str, uid: int) -> Member | None:
        state = self._groups.get(group)
        return state.members[state.owners[uid]] if state is not None and uid in state.owners else None

    def note_reset(self, group: str, uid: int, applied_index: int) -> None:
        """Make the position of a partition's owner void. Call this when a reset is submitted, and again when it is applied."""
        self._claims.drop(group, uid)
        self._resets[group, uid] = applied_index
        self._resets.move_to_end((group, uid))
        if len(self._resets) > _MAX_RESETS:
            self._resets.popitem(last=False)
        if (owner := self._owner(group, uid)) is not None:
            owner.void.add(uid)

    def note_removal(self, group: str) -> None:
        """Make the positions of a deleted group's owners void, also in the partitions that have no commit to reset."""
        self._timeouts.pop(group, None)
        self._claims.drop_group(group)
        state = self._groups.get(group, _Group())
        for uid, name in state.owners.items():
            state.members[name].void.add(uid)

    # -- monitoring and rate limits -------------------------------------------------------------------------------
    def is_owner(self, group: str, name: str, token: str) -> bool:
        member = self._by_age.get((group, name))
        return member is not None and member.token == token and bool(member.held.uids or member.offer.assignment.uids)

    def may_be_owner(self, holds: Assignment, now_ms: int) -> bool:
        """Return whether a member that holds this assignment may have it from an earlier leader."""
        return bool(holds.uids) and holds.stamp.term < self.term and self._is_recovering(now_ms)

    def of_group(self, group: str, now_ms: int) -> Iterator[tuple[Member, list[int]]]:
        """Yield a group's live members, each with the partitions that it owns."""
        state = self._groups.get(group, _Group())
        for name, member in sorted(state.members.items()):
            if not member.has_expired(now_ms):
                yield member, [uid for uid in member.partitions if state.owners.get(uid) == name]

    def count_reading(self, group: str, topic_ids: Container[int], now_ms: int) -> int:
        """Return the number of a group's live members that read any of these topics, even if they own no partition."""
        state = self._groups.get(group)
        if state is None:
            return 0
        live = [member for member in state.members.values() if not member.has_expired(now_ms)]
        return sum(member.reads_any(topic_ids) for member in live)

    def count_unowned(self, group: str, uids: Collection[int], now_ms: int) -> int:
        """Return how many of these partitions have no live owner in a group."""
        state = self._groups.get(group)
        if state is None:
            return len(uids)
        return sum(uid not in state.owners or state.members[state.owners[uid]].has_expired(now_ms) for uid in uids)

    def ended_by_timeouts(self, group: str) -> int:
        """Return how many members in a row have left because their handler timed out, or 0 if the group still has any."""
        return 0 if group in self._groups else self._timeouts.get(group, 0)

    def most_of_one_token(self, now_ms: int) -> int:
        live = Counter([member.token for member in self._by_age.values() if not member.has_expired(now_ms)])
        return max(live.values(), default=0)


def _other_filter(group: str, rival: str) -> AyderError:
    text = (
        f"the member {rival} reads as group {group} with another filter, so each would skip the other's records; use a group "
        "for each filter, or stop the old members before you change it"
    )
    return AyderError(ErrorCode.CONDITION_FAILED, text)


def _lease_lost(name: str) -> AyderError:
    text = f"the member {name!r} has lost its lease, or holds an assignment that it was not offered; join again under a new name"
    return AyderError(ErrorCode.LEASE_LOST, text, member=name)
