"""The schema settings and versions that a topic has had, by log time.

A topic's *setting* (``TopicSchema``) names a registered schema, its encoding, and its *framing*: whether values start with a
Confluent header. It either pins a version, or has version 0 to follow the latest. *Log time* is the timestamp of a log entry.

A stored value does not say how it is encoded, and Avro's bytes often parse under a wrong version. The registry therefore stores
when each version was registered, and when each schema setting of a topic ended. These times divide the log into *periods*,
within which all records are decoded alike::

    log time  event                              records from then on were written as
    10        version 1 is registered
    20        the topic gets the schema, binary  binary, version 1
    30        version 2 is registered            binary, version 2 or else 1
    40        the topic turns on framing         binary and framed, version 2 or else 1
    50        the topic's schema is removed      plain JSON

A record that was written while its topic had no schema gets the next setting, if there is one. In the example, that applies
before time 20.

Earlier releases recorded less. A version from before 0.5.0 is *undated*, and counts as existing since its predecessor. Release
0.5.0 did not record framed settings, or when a topic got its first schema.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import accumulate, chain
from typing import Final, NamedTuple

import attrs

from ayder.model.commands import TopicSchema
from ayder.schemas.versions.subjects import Registered

MAX_WRITERS: Final = 17
"""Maximum number of versions to try on one value."""
UNDATED: Final = 0
"""Stands for a log time that an earlier release did not record."""


class EndedSetting(NamedTuple):
    """A schema setting that a topic had before the log time ``until_ms``."""

    until_ms: int
    schema: TopicSchema


@attrs.frozen(slots=False)
class SchemaHistory:
    """One topic's history."""

    current: TopicSchema | None
    ended: Sequence[EndedSetting]
    """The earlier settings, oldest first."""
    registered_ms: Mapping[str, Sequence[int]]
    """For each schema in the settings that has not been deleted, the log times of its versions, oldest first."""
    first_set_ms: int = UNDATED
    """The log time at which the topic got its first schema."""

    @cached_property
    def changes(self) -> list[int]:
        """The log times between the periods, in ascending order. Period ``n`` ends at ``changes[n]``."""
        times = {self.first_set_ms}
        times.update(setting.until_ms for setting in self.ended)
        times.update(chain.from_iterable(self.registered_ms.values()))
        return sorted(times - {UNDATED})

    def period(self, log_time_ms: int) -> int:
        """Return the number of the period that contains a log time."""
        return bisect_right(self.changes, log_time_ms)

    def setting_at(self, log_time_ms: int) -> TopicSchema | None:
        """Return the setting for the records of a log time, or ``None`` if there is none or its schema has been deleted."""
        setting = self.current
        for ended in self.ended:
            if log_time_ms < ended.until_ms:
                setting = ended.schema
                break
        if setting is None or setting.name not in self.registered_ms:
            return None
        return setting

    def newest_version(self, name: str, log_time_ms: int) -> int | None:
        """Return the newest version of a schema that existed at a log time, or ``None`` if none did."""
        # The running maximum gives an undated version the time of its predecessor.
        existing_since_ms = list(accumulate(self.registered_ms.get(name, ()), max))
        count = bisect_right(existing_since_ms, log_time_ms)
        if count == 0:
            return None
        return count  # versions are numbered from 1

    def required_version(self, setting: TopicSchema, log_time_ms: int) -> int:
        """Return the version that ``setting`` stands for, for the records of a log time."""
        is_pinned = setting.version != 0
        newest = self.newest_version(setting.name, log_time_ms)
        if log_time_ms < self.first_set_ms:
            # The schema was chosen for records that already existed, so it may be newer than they are.
            if is_pinned:
                return setting.version
            if newest is None:
                newest = self.newest_version(setting.name, self.first_set_ms)

        if newest is None:  # the records are older than every version, so the first is the closest
            return 1
        if is_pinned:
            return min(setting.version, newest)  # records from a time without a schema may be older than the pinned version
        return newest

    def writers(self, reader: Registered, log_time_ms: int) -> list[tuple[str, int]]:
        """Return the name and version of each schema that a record may have been written with, the most likely first.

        These are the required version and the older ones, which producers may still have used. ``reader`` is the version to
        which the record will be decoded.
        """
        setting = self.setting_at(log_time_ms)
        if setting is None:
            return []

        registered_ms = dict(enumerate(self.registered_ms[setting.name], start=1))
        likely = []
        unlikely = []
        for version in range(self.required_version(setting, log_time_ms), 0, -1):
            is_newer_than_reader = setting.name == reader.name and version > reader.version
            if is_newer_than_reader and registered_ms.get(version) == UNDATED:
                unlikely.append((setting.name, version))  # it may be newer than the record too
            else:
                likely.append((setting.name, version))
        return (likely + unlikely)[:MAX_WRITERS]

    def last_setting(self) -> TopicSchema | None:
        """Return the current setting, or else the one that was removed, with the version that it had reached."""
        if self.current is not None or not self.ended:
            return self.current
        until_ms, last = self.ended[-1]
        if last.name not in self.registered_ms:
            return None
        return TopicSchema(last.name, self.required_version(last, until_ms), last.encoding, last.framing)


NO_HISTORY: Final = SchemaHistory(current=None, ended=(), registered_ms={})
