"""The stored form of a topic's earlier schema settings: a MessagePack list of ``[end in log time, setting]``, oldest first.

A *setting* (``TopicSchema``) is the name, version, encoding and framing of a topic's schema. Earlier ones are needed to decode
the records that were written under them (``history.py``). *Log time* is the timestamp of a log entry. For example::

    [[20, ["orders", 0, "json", "none", true]],    the topic had no schema until time 20
     [40, ["orders", 0, "json", "none"]]]          it then had this setting until time 40 (version 0 means the latest)

The entry for the time before the first schema is optional. It repeats the first setting, with a fifth element that is true.
"""

from __future__ import annotations

from typing import Final

import attrs
import msgspec

from ayder.model.commands import TopicSchema
from ayder.schemas.versions.history import UNDATED, EndedSetting

_MAX_ENDED: Final = 100


class _StoredSetting(TopicSchema, array_like=True, frozen=True):
    is_before_first_schema: bool = False


_decode: Final = msgspec.msgpack.Decoder(list[tuple[int, _StoredSetting]]).decode


@attrs.frozen
class PastSettings:
    """The fields of a ``SchemaHistory`` that are stored for each topic."""

    ended: tuple[EndedSetting, ...] = ()
    """The settings that have been replaced or removed, oldest first."""
    first_set_ms: int = UNDATED
    """The log time at which the topic got its first schema, or ``UNDATED`` if that was not recorded."""

    @classmethod
    def decode(cls, data: bytes) -> PastSettings:
        ended = []
        first_set_ms = UNDATED
        for until_ms, stored in _decode(data):
            if stored.is_before_first_schema:
                first_set_ms = until_ms
            else:
                setting = TopicSchema(stored.name, stored.version, stored.encoding, stored.framing)
                ended.append(EndedSetting(until_ms, setting))
        return cls(tuple(ended), first_set_ms)

    def encode(self, current: TopicSchema | None) -> bytes:
        """Encode the newest entries. ``current`` is the topic's present setting, which is also its first if none has ended."""
        entries: list[tuple[int, object]] = list(self.ended)
        first = self.ended[0].schema if self.ended else current
        if first is not None and self.first_set_ms != UNDATED:
            before_first = _StoredSetting(first.name, first.version, first.encoding, first.framing, is_before_first_schema=True)
            entries.insert(0, (self.first_set_ms, before_first))
        return msgspec.msgpack.encode(entries[-_MAX_ENDED:])

    def after_replacing(self, old: TopicSchema | None, log_time_ms: int) -> PastSettings:
        """Return the past settings after the topic's setting ``old`` is replaced at a log time."""
        if old is not None:
            return PastSettings((*self.ended, EndedSetting(log_time_ms, old)), self.first_set_ms)
        if self.ended:  # the topic had no schema just now, but this is not its first
            return self
        return PastSettings(first_set_ms=log_time_ms)
