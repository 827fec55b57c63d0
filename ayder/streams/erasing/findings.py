"""What a client has asked to erase, and what tracing has found that the erasure must do."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

import attrs

from ayder.streams.continuous.erasure_notes import Reason
from ayder.streams.continuous.record_search import MAX_FOUND, Columns, Found, Stored
from ayder.streams.continuous.state_store import LogCommand
from ayder.streams.erasing.routes import Place


@attrs.frozen
class Target:
    """A request. By naming a topic, or a row of a table, it vouches for that output's keys, which is then never unchecked."""

    keys: set[bytes]
    topic_ids: Sequence[int]
    namespaces: Collection[str]
    """The namespaces of the KV keys."""
    is_all_topics: bool

    @property
    def named_ids(self) -> set[int]:
        """The topics in which the keys are the person's even if a route has given their rows other keys."""
        return set() if self.is_all_topics else set(self.topic_ids)


@attrs.define(eq=False)
class Findings:
    """Its methods only ever add, and put a topic in ``unvisited`` if they do. Tracing therefore ends even if routes form a loop.

    ``named`` are the topics that the request names, and ``rekeyed`` the others that are known to have rows with other keys.
    """

    named: Collection[int]
    rekeyed: set[int]
    keys: dict[int, set[bytes]] = attrs.Factory(dict)
    """The keys to erase, by topic."""
    further_keys: set[bytes] = attrs.Factory(set)
    """The forms that long keys have in tables."""
    copies: defaultdict[int, dict[Stored, Columns]] = attrs.Factory(lambda: defaultdict(dict))
    """The records to erase by offset, by topic."""
    suspected: set[int] = attrs.Factory(set)
    """The topics that may have had rows of the person under other keys."""
    unchecked: dict[Place, Reason] = attrs.Factory(dict)
    table_changes: dict[bytes, LogCommand] = attrs.Factory(dict)
    """The commands that remove the person's data from tables, by KV key."""
    fields: dict[int, dict[str, bool]] = attrs.Factory(dict)
    """For each existing query's incarnation, whether each field that it keeps has been found to hold the key."""
    has_deleted_queries: bool = False
    reached: set[Place] = attrs.Factory(set)
    unvisited: dict[int, None] = attrs.Factory(dict)

    def reach(self, place: Place, *, has_changed: bool = False) -> None:
        if isinstance(place, int) and (has_changed or place not in self.reached):
            self.unvisited[place] = None
        self.reached.add(place)

    def erase_keys(self, topic_id: int, keys: Collection[bytes]) -> bool:
        """Erase records by key and return true, unless the topic has rows in which those keys are someone else's."""
        if topic_id in self.rekeyed:
            self.reach(topic_id)
            return False
        known = self.keys.setdefault(topic_id, set())
        self.reach(topic_id, has_changed=not known.issuperset(keys))
        known.update(keys)
        return True

    def note_rekeyed(self, topic_id: int) -> None:
        if topic_id not in self.named:
            self.rekeyed.add(topic_id)
        self.reach(topic_id)

    def erase_copies(self, topic_id: int, found: Found) -> None:
        known = self.copies[topic_id]
        new = {record: columns for record, columns in found.records.items() if record.key and record not in known}
        if not found.is_complete or sum(map(len, self.copies.values())) + len(new) > MAX_FOUND:
            self.give_up(topic_id, Reason.TOO_MANY)
        else:
            known.update(new)
        if not all(record.key for record in found.records):  # it would look the same as an erased record
            self.give_up(topic_id, Reason.INDISTINCT)
        self.reach(topic_id, has_changed=not known.keys().isdisjoint(new) or topic_id not in self.suspected)
        self.suspected.add(topic_id)

    def give_up(self, place: Place, reason: Reason) -> None:
        self.reach(place, has_changed=place not in self.unchecked)
        self.unchecked.setdefault(place, reason)

    def note_fields(self, incarnation: int | None, fields: Iterable[str], holding: Collection[str]) -> None:
        if incarnation is not None:
            known = self.fields.setdefault(incarnation, {})
            known.update({field: known.get(field, False) or field in holding for field in fields})

    def offsets(self) -> dict[int, tuple[int, ...]]:
        """Return the offsets of the copies that no key covers, by partition uid."""
        by_uid = defaultdict[int, list[int]](list)
        for topic_id, records in self.copies.items():
            for record in records:
                if record.key not in self.keys.get(topic_id, ()):
                    by_uid[record.uid].append(record.offset)
        return {uid: tuple(sorted(offsets)) for uid, offsets in sorted(by_uid.items())}
