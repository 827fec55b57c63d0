"""An explicit-state model checker that explores every execution of three real consensus cores, breadth first.

A state consists of three nodes (core and disk), the messages in flight, the committed entries and the leader of each term.
Every possible event is tried in every state: a node starts an election; the leader accepts a proposal; a write completes; a
message is delivered, lost, or delivered and kept in flight (which models duplication and reordering); a node crashes before
or after its write reaches the disk. ``Scope`` bounds the terms, proposals, crashes per node and messages in flight; excess
messages are lost.

Time is not modelled. Any node may start an election at any moment, and no node refuses a vote because a leader is alive, so
heartbeats and pre-votes are omitted. Safety in this model therefore does not depend on timing.

The core is deterministic, so node states are numbered, each (node state, event) transition is computed only once, and a
cluster state is a few small integers. By symmetry, the first election is always started by the first node.
"""

from __future__ import annotations

import argparse
import enum
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import attrs

from ayder.model.entries import EntryKind, HardState, LogEntry, LogIndex, NodeId, Term
from ayder.raft.consensus import Consensus, Ready, Role
from ayder.raft.messages import AppendEntries, Heartbeat, Message, Outbound
from ayder.raft.progress import Limits, ReadRange

__all__ = ["Explorer", "Found", "Scope", "Unsafe"]

NAMES = ("a", "b", "c")
_LONG_AGO = 99


@attrs.frozen(kw_only=True)
class Scope:
    """The bounds of an exploration."""

    terms: int = 3
    proposals: int = 2
    deaths: int = 1
    """Maximum number of crashes per node."""
    in_flight: int = 4
    """Maximum number of messages in flight. With 0, every message stays in flight and may be delivered repeatedly."""
    batch: int = 1
    separate_writes: bool = True
    """Whether completing a write is a separate event. Otherwise, writes complete immediately."""


@attrs.frozen(kw_only=True)
class Found:
    """Statistics of an exploration. ``complete`` is true if every state within the scope was visited."""

    states: int
    transitions: int
    depth: int
    node_states: int
    complete: bool


class Unsafe(AssertionError):
    """An invariant was violated. The message names the invariant and lists the events that led to the violation."""


@attrs.frozen(eq=False)
class Plate:
    """An immutable disk that holds the synced entries, term and vote. Implements ``LogView``."""

    entries: tuple[LogEntry, ...] = ()
    hard_state: HardState = HardState()
    first_index: LogIndex = 1

    @property
    def last_index(self) -> LogIndex:
        return len(self.entries)

    def term_at(self, index: LogIndex) -> Term:
        if index == 0:
            return 0
        if not 1 <= index <= len(self.entries):
            raise LookupError(index)
        return self.entries[index - 1].term

    def after(self, ready: Ready) -> Plate:
        """Return a copy of the disk with a write applied."""
        entries = self.entries
        if ready.entries:
            entries = entries[: ready.entries[0].index - 1] + ready.entries
        return Plate(entries, ready.hard_state or self.hard_state)


class Node(NamedTuple):
    """The state of one node. The core is never modified: each step works on a copy."""

    core: Consensus
    plate: Plate


class Group(NamedTuple):
    """The state of the cluster: node states and messages in flight (both by number), and a summary of the history."""

    nodes: tuple[int, ...]
    flight: tuple[int, ...]
    deaths: tuple[int, ...]
    proposals: int
    leaders: tuple[int, ...]
    """The leader of each term, or -1 if the term has had none."""
    committed: tuple[Term, ...]


# -- copying and fingerprinting -----------------------------------------------------------------------------------------------
_FIELDS: dict[type[Any], tuple[str, ...] | None] = {}


def _fields(cls: type[Any]) -> tuple[str, ...] | None:
    """Return a mutable class's slots, an empty tuple if it has a ``__dict__``, or ``None`` if instances can be shared."""
    if cls not in _FIELDS:
        shared = issubclass(cls, (enum.Enum, tuple, Plate)) or not cls.__module__.startswith("ayder.raft")
        if not shared and attrs.has(cls):
            shared = "frozen" in repr(cls.__setattr__)
        slots = () if hasattr(cls, "__dict__") and "__slots__" not in cls.__dict__ else tuple(cls.__dict__.get("__slots__", ()))
        _FIELDS[cls] = None if shared else tuple(name for name in slots if name != "__weakref__")
    return _FIELDS[cls]


def _copy(value: Any, memo: dict[int, Any]) -> Any:
    """Return a deep copy that shares all immutable values with the original."""
    cls = value.__class__
    if cls in (int, str, bytes, bool, type(None), tuple, frozenset):
        return value
    if cls is list:
        return [_copy(item, memo) for item in value]
    if cls is dict:
        return {key: _copy(item, memo) for key, item in value.items()}
    if cls is set:
        return set(value)
    if cls is deque:
        return deque(value)
    fields = _fields(cls)
    if fields is None:
        return value
    known = memo.get(id(value))
    if known is None:
        known = memo[id(value)] = cls.__new__(cls)
        for name in fields or vars(value):
            object.__setattr__(known, name, _copy(getattr(value, name), memo))
    return known


def _key(value: Any, seen: set[int]) -> Any:
    """Return a hashable fingerprint of a value. Two nodes with equal fingerprints behave identically."""
    cls = value.__class__
    if cls in (int, str, bytes, bool, type(None)):
        return value
    if cls in (list, tuple, deque):
        return tuple(_key(item, seen) for item in value)
    if cls is dict:
        return tuple((key, _key(item, seen)) for key, item in value.items())
    if cls in (set, frozenset):
        return tuple(sorted(value))
    if cls is Plate:
        return (value.entries, value.hard_state)
    fields = _fields(cls)
    if fields is None:
        return None if callable(value) else value
    if id(value) in seen:
        return None
    seen.add(id(value))
    return tuple(_key(getattr(value, name), seen) for name in fields or vars(value))


# -- one node ------------------------------------------------------------------------------------------------------------------
class _Nodes:
    """Numbers the distinct node states and messages, and memoises the transitions between node states."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._states: list[Node] = []
        self._by_key: dict[Any, int] = {}
        self.messages: list[Outbound] = []
        self._message_numbers: dict[Outbound, int] = {}
        self._after: dict[tuple[int, Any], tuple[int, tuple[int, ...]]] = {}

    def __len__(self) -> int:
        return len(self._states)

    def __getitem__(self, number: int) -> Node:
        return self._states[number]

    def fresh(self, name: NodeId, plate: Plate) -> int:
        """Return the number of the state of a node that has just started on this disk."""
        limits = Limits(max_append_entries=self._scope.batch, max_inflight_appends=2, max_inflight_bytes=1 << 20)
        core = Consensus(node_id=name, voters=NAMES, log=plate, election_ticks=1, limits=limits)
        return self._number(Node(core, plate))

    def _number(self, node: Node) -> int:
        node.core._silent_ticks = _LONG_AGO
        key = _key((node.core, node.plate), set())
        number = self._by_key.get(key)
        if number is None:
            node.core.check_invariants()
            number = self._by_key[key] = len(self._states)
            self._states.append(node)
        return number

    def _message(self, outbound: Outbound) -> int:
        number = self._message_numbers.get(outbound)
        if number is None:
            number = self._message_numbers[outbound] = len(self.messages)
            self.messages.append(outbound)
        return number

    def step(self, number: int, event: Any) -> tuple[int, tuple[int, ...]]:
        """Return the numbers of the next state and of the messages sent. An event is a message number or an action name."""
        known = self._after.get((number, event))
        if known is None:
            known = self._after[number, event] = self._compute(self._states[number], event)
        return known

    def _compute(self, node: Node, event: Any) -> tuple[int, tuple[int, ...]]:
        if event in ("die", "die after the write"):
            plate = node.plate.after(node.core.in_flight) if event != "die" and node.core.in_flight is not None else node.plate
            return self.fresh(node.core.node_id, plate), ()
        core: Consensus = _copy(node.core, {})
        plate, sent = node.plate, list[Outbound]()
        if event == "stand":
            core._start_election(transfer=False)
        elif event == "propose":
            core.propose(EntryKind.BLOCK, b"%d" % core.last_index, 0)
        elif event == "write":
            plate = self._end_write(core, plate, sent)
        else:
            core.step(self.messages[event].message)
        plate = self._pump(core, plate, sent)
        return self._number(Node(core, plate)), tuple(self._message(one) for one in sent)

    def _pump(self, core: Consensus, plate: Plate, sent: list[Outbound]) -> Plate:
        """Do the driver's work until none is left: send messages, start the next write and replicate entries."""
        while True:
            sent += [one for one in core.take_messages() if not isinstance(one.message, Heartbeat)]
            if core.in_flight is None:
                ready = core.take_ready()
                if ready is not None and not (ready.needs_write and self._scope.separate_writes):
                    plate = self._end_write(core, plate, sent)
                    continue
            if not self._stream(core, plate, sent):
                return plate

    def _end_write(self, core: Consensus, plate: Plate, sent: list[Outbound]) -> Plate:
        ready = core.in_flight
        assert ready is not None
        plate = plate.after(ready)
        core.log._view = plate
        core.persisted()
        sent += ready.messages
        return plate

    def _stream(self, core: Consensus, plate: Plate, sent: list[Outbound]) -> bool:
        found = False
        for peer in NAMES:
            while core.leadership is not None and (work := core.next_append(peer)) is not None:
                message: Message | None = work if isinstance(work, AppendEntries) else None
                if isinstance(work, ReadRange):
                    message = core.append_read(work, plate.entries[work.first - 1 : work.last])
                assert message is not None, work
                sent.append(Outbound(peer, message))
                found = True
        return found


# -- the cluster ---------------------------------------------------------------------------------------------------------------
class Explorer:
    """Searches all cluster states within a ``Scope``, and checks Raft's safety invariants after each transition."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self._nodes = _Nodes(scope)
        start = Group(
            tuple(self._nodes.fresh(name, Plate()) for name in NAMES), (), (0, 0, 0), 0, (-1,) * scope.terms, ()
        )  # fmt: skip
        self._start = start
        self._parents: dict[Group, tuple[Group, str] | None] = {start: None}

    def run(self, max_states: int = 10**9, seconds: float = 1e9) -> Found:
        """Explore until every state is visited or a limit is reached. Raise ``Unsafe`` if an invariant is violated."""
        parents, level, depth, transitions = self._parents, [self._start], 0, 0
        began = time.perf_counter()
        while level:
            following: list[Group] = []
            for group in level:
                for label, node, event, flight in self._events(group):
                    transitions += 1
                    after = self._do(group, label, node, event, flight)
                    if after not in parents:
                        parents[after] = (group, label)
                        following.append(after)
                if len(parents) >= max_states or time.perf_counter() - began > seconds:
                    return self._found(transitions, depth, False)
            level, depth = following, depth + 1
        return self._found(transitions, depth, True)

    def _found(self, transitions: int, depth: int, complete: bool) -> Found:
        return Found(
            states=len(self._parents), transitions=transitions, depth=depth, node_states=len(self._nodes), complete=complete
        )  # fmt: skip

    def _events(self, group: Group) -> Iterator[tuple[str, int, Any, tuple[int, ...]]]:
        """Yield each enabled event as (label, node, event, remaining messages). Node -1 means that a message is lost."""
        scope, flight = self.scope, group.flight
        for at, message in enumerate(flight):
            to = NAMES.index(self._nodes.messages[message].to)
            yield "deliver and keep", to, message, flight
            if scope.in_flight:
                rest = flight[:at] + flight[at + 1 :]
                yield "deliver", to, message, rest
                yield "lose", -1, message, rest
        first = group == self._start
        for at, number in enumerate(group.nodes):
            core = self._nodes[number].core
            if core.in_flight is not None:
                yield "write ends", at, "write", flight
            elif core.role is not Role.LEADER and core.current_term < scope.terms and not (first and at):
                yield "stand", at, "stand", flight
            if core.role is Role.LEADER and group.proposals < scope.proposals:
                yield "propose", at, "propose", flight
            if group.deaths[at] < scope.deaths and not first:
                yield "die", at, "die", flight
                if core.in_flight is not None:
                    yield "die after the write", at, "die after the write", flight

    def _do(self, group: Group, label: str, at: int, event: Any, flight: tuple[int, ...]) -> Group:
        if at < 0:
            return group._replace(flight=flight)
        try:
            number, sent = self._nodes.step(group.nodes[at], event)
            if sent:
                room = max(0, self.scope.in_flight - len(flight)) if self.scope.in_flight else len(sent)
                flight = tuple(sorted({*flight, *sent[:room]}))
            nodes = (*group.nodes[:at], number, *group.nodes[at + 1 :])
            after = group._replace(nodes=nodes, flight=flight)
            if label.startswith("die"):
                after = after._replace(deaths=(*group.deaths[:at], group.deaths[at] + 1, *group.deaths[at + 1 :]))
            elif label == "propose":
                after = after._replace(proposals=group.proposals + 1)
            return after if number == group.nodes[at] else self._judged(after, at)
        except AssertionError as error:
            raise Unsafe(f"{error}\n" + "\n".join([*self._path(group), self._say(label, at, event)])) from error

    def _judged(self, group: Group, at: int) -> Group:
        """Check R-1, R-3, R-4, R-5 and R-7 after a step of one node, and return the state with its history updated."""
        core, plate = self._nodes[group.nodes[at]]
        if core.role is Role.LEADER:
            leader = group.leaders[core.current_term - 1]
            assert leader in (-1, at), ("R-1: two leaders in one term", core)
            if leader < 0:
                leaders = group.leaders
                group = group._replace(leaders=(*leaders[: core.current_term - 1], at, *leaders[core.current_term :]))
                for index, term in enumerate(group.committed, 1):
                    lacks = term < core.current_term and core.log.term_at(index) != term
                    assert not lacks, ("R-4: a leader lacks a committed entry", core, index)
        if core.commit_index > len(group.committed):
            group = self._commits(group, core)
        for index, term in enumerate(group.committed[: core.commit_index], 1):
            assert core.log.term_at(index) == term, ("R-5: committed a different entry", core, index)
        for other in group.nodes:
            _compare(plate, self._nodes[other].plate)
        return group

    def _commits(self, group: Group, core: Consensus) -> Group:
        """Check and record entries that are committed for the first time."""
        assert core.role is Role.LEADER, ("R-8: commit index is ahead of every leader's", core)
        index = core.commit_index
        term = core.log.term_at(index) or 0
        assert term == core.current_term, ("R-7: committed by counting an entry of an older term", core)
        plates = [self._nodes[number].plate for number in group.nodes]
        holders = sum(plate.last_index >= index and plate.term_at(index) == term for plate in plates)
        assert 2 * holders > len(plates), ("R-7: committed without a majority on disk", core)
        terms = [core.log.term_at(each) or 0 for each in range(len(group.committed) + 1, index + 1)]
        return group._replace(committed=(*group.committed, *terms))

    # -- counterexample traces ------------------------------------------------------------------------------------------
    def _say(self, label: str, at: int, event: Any) -> str:
        what = self._nodes.messages[event] if isinstance(event, int) else ""
        return f"{label} {NAMES[at] if at >= 0 else ''} {what}"

    def _path(self, group: Group) -> list[str]:
        labels: list[str] = []
        step = self._parents[group]
        while step is not None:
            before, label = step
            changed = [NAMES[at] for at in range(len(NAMES)) if before.nodes[at] != group.nodes[at]]
            labels.append(f"{label} {' '.join(changed)} -> {[self._nodes[number].core for number in group.nodes]}")
            group = before
            step = self._parents[group]
        return labels[::-1]


def _compare(one: Plate, other: Plate) -> None:
    """Check R-3 (log matching): two logs that agree on an entry agree on all earlier entries."""
    agree = False
    for mine, theirs in zip(reversed(one.entries[: other.last_index]), reversed(other.entries[: one.last_index]), strict=True):
        agree = agree or mine.term == theirs.term
        assert not agree or mine == theirs, ("R-3: logs match at an index but differ before it", mine, theirs)


def main(say: Callable[[str], None] = print) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.sim.explore", description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0)
    for name, default in attrs.asdict(Scope()).items():
        parser.add_argument("--" + name.replace("_", "-"), type=int, default=int(default))
    options = vars(parser.parse_args())
    seconds = 60 * options.pop("minutes")
    began = time.perf_counter()
    found = Explorer(Scope(**options)).run(seconds=seconds)
    say(f"{found} in {time.perf_counter() - began:.1f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
