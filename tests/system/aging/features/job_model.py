"""A model of one topic and its queues, written from the guarantees in the manual. It shares no code with the node."""

import json
from collections import Counter
from dataclasses import dataclass, field

MAX_ATTEMPTS = 2


@dataclass(eq=False, repr=False)
class Entry:
    """A record of the topic. A redriven copy has the ``number`` of its original."""

    number: int
    key: str
    due_at: int = 0
    only_for: str = ""
    partition: int = -1
    offset: int = -1
    stored_at: int = 0
    is_erased: bool = False

    def __repr__(self):
        return f"<{self.number} {self.key!r} at {self.partition}:{self.offset}{self.only_for and ' for '}{self.only_for}>"

    @property
    def value(self):
        return {"number": self.number, "user": self.key or "nobody"}

    @property
    def size(self):
        return len(self.key) + len(json.dumps(self.value, separators=(",", ":")))

    @property
    def timestamp_ms(self):
        return 1_000_000 + self.number

    def is_for(self, group):
        return self.only_for in ("", group)


@dataclass
class Topic:
    """The retained records, in the order in which they were written."""

    ends: list[int]
    entries: list[Entry] = field(default_factory=list)
    counts: Counter = field(default_factory=Counter)
    """The table of a continuous query that counts the records of each user."""

    def append(self, entry, partition, offset, now):
        assert offset == self.ends[partition], f"{entry} is at offset {offset} of {self.ends}"
        entry.partition, entry.offset, entry.stored_at = partition, offset, now
        self.ends[partition] += 1
        self.entries.append(entry)
        if not entry.only_for:
            self.counts[entry.value["user"]] += 1

    def at(self, partition, offset):
        found = [one for one in self.entries if (one.partition, one.offset) == (partition, offset)]
        assert found, f"offset {offset} of partition {partition} does not exist"
        return found[0]

    def starts(self):
        return [min((one.offset for one in self.entries if one.partition == at), default=end) for at, end in enumerate(self.ends)]

    def described(self):
        sizes = [sum(one.size for one in self.entries if one.partition == at) for at in range(len(self.ends))]
        return list(zip(self.starts(), self.ends, sizes, strict=True))

    def keep_newest(self, max_bytes):
        sizes, kept = Counter(), []
        for entry in reversed(self.entries):
            sizes[entry.partition] += entry.size
            if sizes[entry.partition] <= max_bytes:
                kept.insert(0, entry)
        self.entries = kept

    def unread(self, group, positions):
        """Return the intact records that a consumer group has not read, given its next offset in each partition."""
        later = (one for one in self.entries if one.offset >= positions.get(one.partition, 0))
        return [one for one in later if one.is_for(group) and not one.is_erased]


@dataclass
class Queue:
    """What one queue may deliver, and what it must."""

    group: str
    order: str
    topic: Topic
    attempts: Counter = field(default_factory=Counter)
    hidden_until: dict[Entry, int] = field(default_factory=dict)
    """The end of a record's lease or retry delay."""
    finished: set[Entry] = field(default_factory=set)
    exhausted: set[Entry] = field(default_factory=set)
    """Records whose last attempt has failed, and whose dead letters have not been seen yet."""
    abandoned: set[Entry] = field(default_factory=set)
    """Records whose last lease has expired. The node dead-letters them in the background."""

    def _is_hidden(self, entry, now):
        return max(entry.due_at, self.hidden_until.get(entry, 0)) > now

    def _unfinished(self):
        return [one for one in self.topic.entries if one.is_for(self.group) and one not in self.finished]

    def _blockers(self, entry, now):
        """Return the unfinished records that precede ``entry``. An erased one is skipped as soon as it is due."""
        unfinished = self._unfinished()
        earlier = [one for one in unfinished[: unfinished.index(entry)] if not one.is_erased or self._is_hidden(one, now)]
        if self.order == "partition":
            return [one for one in earlier if one.partition == entry.partition]
        return [one for one in earlier if self.order == "key" and one.key and one.key == entry.key]

    def deliver(self, entry, attempt, now):
        assert entry.is_for(self.group), f"{self.group} received another group's {entry}"
        assert entry not in self.finished, f"{self.group} received the finished {entry}"
        assert not self._is_hidden(entry, now), f"{self.group} received {entry} too early"
        overtaken = [one for one in self._blockers(entry, now) if not one.is_erased]
        assert not overtaken, f"{self.group} received {entry} before {overtaken}"
        self.attempts[entry] += 1
        assert attempt == self.attempts[entry], f"{self.group} counted {attempt} attempts for {entry}"

    def fail(self, entry, retry_at):
        if self.attempts[entry] < MAX_ATTEMPTS:
            self.hidden_until[entry] = retry_at
        else:
            self.finished.add(entry)
            self.exhausted.add(entry)

    def expire_leases(self, now):
        for entry in self._unfinished():
            if self.attempts[entry] == MAX_ATTEMPTS and not self._is_hidden(entry, now):
                self.fail(entry, now)
                self.abandoned.add(entry)

    def missing_dead_letters(self):
        return {one for one in self.exhausted if not one.is_erased and one in self.topic.entries}

    def assert_counted(self, states):
        """Assert that each unfinished job is counted in one state. An erased one may count until the queue reaches it."""
        unfinished = self._unfinished()
        counted = sum(states[state] for state in ("waiting", "delayed", "leased", "retrying"))
        intact = sum(not one.is_erased for one in unfinished)
        assert intact <= counted <= len(unfinished), f"{self.group} counted {states} for {unfinished}"

    def assert_nothing_due(self, now):
        waiting = [one for one in self._unfinished() if not one.is_erased and not self._is_hidden(one, now)]
        due = [one for one in waiting if not self._blockers(one, now)]
        assert not due, f"{self.group} did not deliver {due}"
        lost = self.missing_dead_letters()
        assert not lost, f"{self.group} wrote no dead letter for {lost}"
