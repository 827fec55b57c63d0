"""Finds the schema versions that a record may have been written with, from its log time.

Without a Confluent header, Avro's bytes do not identify their version, and often parse under a wrong one. The registry therefore
stores when each version was registered, and when each earlier schema setting of a topic ended. A version from a release before
0.5.0 is *undated*, and counts as existing since its predecessor. Version 1 always counts as existing, so that a schema can be
attached to records that were written without one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate, chain, islice
from typing import Final, NamedTuple

from ayder.model.commands import TopicSchema
from ayder.schemas.subjects import Registered

MAX_WRITERS: Final = 17
"""Maximum number of versions to try on one value."""


class EndedSetting(NamedTuple):
    """A schema setting that a topic had before the log time ``until_ms``."""

    until_ms: int
    schema: TopicSchema


class SchemaHistory:
    """One topic's history. ``registered_ms`` has, for each name in its settings, the log time of each version or 0 if undated."""

    def __init__(
        self, current: TopicSchema | None, ended: Sequence[EndedSetting], registered_ms: Mapping[str, Sequence[int]]
    ) -> None:
        self._current = current
        self._ended = ended
        self._registered_ms = registered_ms
        self._since_ms = {name: list(accumulate(times, max))[1:] for name, times in registered_ms.items()}
        """For each name, the log time since which each version after the first has existed."""
        self.changes = sorted({*chain(*self._since_ms.values()), *(setting.until_ms for setting in ended)} - {0})
        """The log times that divide the history into periods. ``writers`` gives one result for a whole period."""

    def period(self, log_time_ms: int) -> int:
        """Return the number of the period that contains a log time. Period ``n`` ends at ``changes[n]``."""
        return bisect_right(self.changes, log_time_ms)

    def writers(self, reader: Registered, log_time_ms: int) -> list[tuple[str, int]]:
        """Return the name and version of each schema to try on a record, in order. Empty if the topic does not use ``reader``."""
        setting = next((schema for until_ms, schema in self._ended if log_time_ms < until_ms), self._current)
        if setting is None or not self._registered_ms.keys() >= {reader.name, setting.name}:
            return []
        existing = 1 + bisect_right(self._since_ms[setting.name], log_time_ms)
        versions = range(min(existing, setting.version or existing), 0, -1)
        times = self._registered_ms[setting.name]

        def is_last_resort(version: int) -> bool:
            """Return whether a version is newer than the reader and undated, so that it may be newer than the record too."""
            return setting.name == reader.name and version > reader.version and not times[version - 1]

        ordered = chain((version for version in versions if not is_last_resort(version)), filter(is_last_resort, versions))
        return [(setting.name, version) for version in islice(ordered, MAX_WRITERS)]


NO_HISTORY: Final = SchemaHistory(None, (), {})
