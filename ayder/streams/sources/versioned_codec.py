"""Decodes a topic's records for a query, switching codecs where the way in which they were written changes.

A topic may have held plain JSON at first, then Avro of schema version 1, and then of version 2. Each such span of time is a
*period*. ``RecordCodecs`` builds the codec for a period, and ``VersionedCodec`` caches those codecs and selects among them::

    while (count := codec.select(batch)) == 0:
        await codec.prepare(batch)
    # ``codec.decode`` now decodes the first ``count`` values of the batch

The caller is the query scheduler (``scheduler.py``). It also moves values that are slow to decode to a worker thread.

A record's period follows from its *origin*: the topic to which it was first appended, and the log time at which that happened.
Only a *dead letter*, a record that was moved here because its consumers failed on it, has an origin in another topic.

The *reader* is the schema version that the query asks for. A continuous query also meets versions that are registered later, and
has a codec for each. A value can name its version in a *Confluent header*, which holds a schema id. If a batch mixes such values,
each value's header selects its codec, so that the batch need not be split. ``version_guard.py`` decides whether a continuous
query must stop for a version.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import attrs

from ayder.model.origin import Origin
from ayder.schemas.codec_cache import CodecCache
from ayder.schemas.codecs import SlowCodec, has_large
from ayder.schemas.confluent import HEADER_BYTES, header_for
from ayder.schemas.decoding import Codec, Paths
from ayder.schemas.errors import LARGE_PAYLOAD_BYTES
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.topics.record_codecs import Period, RecordCodecs
from ayder.schemas.topics.version_codecs import FirstFit
from ayder.schemas.versions.subjects import Registered
from ayder.streams.machine import Batch, FallbackCodec, SwitchingCodec
from ayder.streams.sources.version_guard import StopConditions, VersionGuard

_MAX_HEADERS: Final = 1024
"""Maximum number of headers in ``_ByHeader``. Values without a header start with arbitrary bytes, and could fill the memory."""


class _Choice(NamedTuple):
    """A codec that is ready to be selected."""

    codec: Codec
    parts: Sequence[Codec]
    """The codecs that ``codec`` tries, in order. The scheduler asks the first one which values need a worker thread."""


@attrs.define(eq=False)
class _ByHeader:
    """Decodes values of one period, each with the codec for its Confluent header.

    It handles only *quick* values: those whose codec is already built, and can decode them without a worker thread.
    """

    period: Period | None
    _decoders: dict[bytes, Callable[[bytes], object]] = attrs.Factory(dict)
    """The ``decode`` function for each header that a quick value has had."""
    _quick_headers: set[bytes] = attrs.Factory(set)
    """The headers with which every small value is quick, so that only its size has to be checked."""

    def decode(self, value: bytes, /) -> object:
        return self._decoders[value[:HEADER_BYTES]](value)

    def admit_quick(self, values: list[bytes], choice_for: Callable[[bytes], _Choice | None]) -> int:
        """Make ``decode`` ready for the quick values at the start of the list, and return their number."""
        headers = {value[:HEADER_BYTES] for value in values}
        if headers <= self._quick_headers and not has_large(values):
            return len(values)
        for index, value in enumerate(values):
            header = value[:HEADER_BYTES]
            if len(value) > LARGE_PAYLOAD_BYTES:
                return index
            is_quick = header in self._quick_headers or self._add_if_quick(value, choice_for(header))
            if not is_quick:
                return index
        return len(values)

    def _add_if_quick(self, value: bytes, choice: _Choice | None) -> bool:
        """Return whether a value is quick, and if so, remember the codec for its header."""
        if choice is None or len(self._decoders) >= _MAX_HEADERS:
            return False
        must_check_each_value = False
        if choice.parts and isinstance(first_part := choice.parts[0], SlowCodec):
            needs_thread = first_part.first_slow([value]) is not None
            if needs_thread:
                return False
            # With some codecs, even a small value can be slow, so this value says nothing about others with its header.
            must_check_each_value = first_part.content_decides
        header = value[:HEADER_BYTES]
        self._decoders[header] = choice.codec.decode
        if not must_check_each_value:
            self._quick_headers.add(header)
        return True


_Key = tuple[Period | None, int | None]
"""The key of a codec: the record's period, and the id in its Confluent header if that version is newer than the reader."""


class VersionedCodec(SwitchingCodec):
    """Decodes the values of the batch that was last selected.

    The inherited ``switch_to`` takes the two fields of a ``_Choice``, and stores them as ``selected`` and ``parts``. From then
    on, ``decode`` is that of ``selected``.
    """

    def __init__(
        self, registry: SchemaRegistry, topic: str, records: RecordCodecs, default: Codec, stops: StopConditions | None
    ) -> None:
        """``default`` decodes the records for which ``records`` has no codec. Only a continuous query passes ``stops``."""
        super().__init__(default)
        self._registry = registry
        self._record_codecs = records
        self._default = default
        self._is_continuous = stops is not None
        self._guard: VersionGuard | None = None
        if stops is not None:
            self._guard = VersionGuard(registry=registry, topic=topic, schema_name=records.decode.schema, stops=stops)
        self._choices: CodecCache[_Key, _Choice] = CodecCache()
        self._selected_since_ms = math.inf
        """The log time from which the selected codec suits every record, so that ``select`` has nothing to look up.

        This is the start of the topic's last period while that period's codec is selected. Otherwise it is infinity.
        """
        self._newer_ids: dict[bytes, int] = {}
        """For a continuous query, the id of each version after the reader, by its Confluent header."""
        self._by_header = _ByHeader(period=None)

    def decode_leading(self, values: Sequence[bytes], paths: Paths) -> list[Any] | None:
        """Decode some or all of the first values in one call, or return ``None`` if they must be decoded one at a time."""
        # The selected codec may be a wrapper that tries several others (``parts``). Decoding in one call uses the first of those
        # directly, which is wrong for the wrapper below, because it must examine each value itself.
        selected = self.selected
        if isinstance(selected, FallbackCodec):
            may_be_plain_json = isinstance(selected.preferred, FirstFit) and selected.preferred.prefers_plain_json
            if may_be_plain_json:
                return None
        if not self.parts:
            return None
        decode = getattr(self.parts[0], "decode_leading", None)  # not every format has it
        return None if decode is None else decode(values, paths)

    def select(self, batch: Batch) -> int:
        """Switch to the codec of the first record, and return how many records at the start of the batch it can decode.

        Return 0 if that codec has not been built yet. The caller must then await ``prepare``, and call this again.
        """
        first_log_ms = batch.arrivals[0]  # ``arrivals`` has the log time of each record
        has_dead_letters = bool(batch.origins)
        have_schemas_changed = self._is_continuous and self._record_codecs.forget_if_outdated()
        if have_schemas_changed:
            self._choices.clear()
            self._selected_since_ms = math.inf
        can_keep_codec = first_log_ms >= self._selected_since_ms and not has_dead_letters
        if can_keep_codec:
            return len(batch.values)

        self._selected_since_ms = math.inf
        key = self._first_key(batch)
        if key not in self._choices:
            return 0
        count = self._count_in_period(batch)
        if self._newer_ids:  # values of one period may then need different codecs
            return self._select_by_header(key, batch.values[:count])

        self.switch_to(*self._choices[key])
        if not has_dead_letters:
            last_period_since_ms = self._record_codecs.last_period_since_ms()
            if first_log_ms >= last_period_since_ms:
                self._selected_since_ms = last_period_since_ms
        return count

    def _select_by_header(self, key: _Key, values: list[bytes]) -> int:
        """Switch to a codec for as many of the first ``values`` as possible, and return how many those are.

        The values are of one period, but may have different versions. ``key`` is that of the first, and its codec is built.
        """
        period, first_id = key

        def choice_for(header: bytes) -> _Choice | None:
            return self._choices.get((period, self._newer_ids.get(header)))

        same_version_count = 0
        for value in values:
            if self._newer_ids.get(value[:HEADER_BYTES]) != first_id:
                break
            same_version_count += 1

        # If the versions are mixed, choose a codec for each value, provided that this gets further than the first codec alone.
        if same_version_count < len(values):
            if self._by_header.period != period:
                self._by_header = _ByHeader(period)
            quick_count = self._by_header.admit_quick(values, choice_for)
            if quick_count > same_version_count:
                self.switch_to(self._by_header, [])  # without parts, the scheduler looks for no slow values
                return quick_count
        self.switch_to(*self._choices[key])
        return same_version_count

    async def prepare(self, batch: Batch) -> None:
        """Build the codec of the first record. Raises ``AyderError`` (schema_mismatch) if the query must stop."""
        self._by_header = _ByHeader(period=None)  # its codecs may be outdated, or about to be evicted
        origin = Origin(*self._origin(batch, 0))
        await self._record_codecs.history(origin.topic_id)  # loads that topic's periods
        reader = self._record_codecs.reader
        if self._is_continuous and reader is not None:
            subject = self._registry.directory().subjects.get(reader.name)
            newer = () if subject is None else subject.versions[reader.version :]  # versions count from 1
            self._newer_ids = {header_for(entry.id): entry.id for entry in newer}

        key = self._first_key(batch)
        _, schema_id = key
        codec = await self._record_codecs.codec_for(origin, schema_id)
        self.warning = self._record_codecs.warning
        schema_texts = []  # the cache estimates a codec's memory from these
        if codec is None:
            choice = _Choice(self._default, [self._default])
        else:
            choice = await self._choice_of(codec, reader)
            for candidate in codec.candidates:
                schema_texts += [candidate.writer.content.text, candidate.result.text]

        # With the periods loaded, the key may differ from the one that ``select`` did not find, and may be cached already.
        if key not in self._choices:
            self._choices.add(key, choice, *schema_texts)

    async def _choice_of(self, codec: FirstFit, reader: Registered | None) -> _Choice:
        """Adapt a period's codec to this query. The codec has a *candidate* for each version that its records may have."""
        parts = [candidate.codec for candidate in codec.candidates]
        if reader is None:  # the topic has no schema now, so a value that fits no candidate is tried as plain JSON
            return _Choice(FallbackCodec(codec, (self._default,)), parts)
        if self._guard is not None:
            await self._guard.check(codec, reader, self._newer_ids.values())
        if len(parts) == 1:  # saves a call for each record
            return _Choice(parts[0], parts)
        return _Choice(codec, parts)

    def _origin(self, batch: Batch, index: int) -> tuple[int, int]:
        """Return the topic id and the log time of a record's origin."""
        if batch.origins:
            origin = batch.origins[index]
            if origin is not None:
                return origin
        return self._record_codecs.topic_id, batch.arrivals[index]

    def _period(self, batch: Batch, index: int) -> Period | None:
        topic_id, log_ms = self._origin(batch, index)
        return self._record_codecs.period(topic_id, log_ms)

    def _first_key(self, batch: Batch) -> _Key:
        """Return the key of the codec for the batch's first record."""
        header = batch.values[0][:HEADER_BYTES]
        return self._period(batch, 0), self._newer_ids.get(header)

    def _count_in_period(self, batch: Batch) -> int:
        """Return how many leading records are in the period of the first."""
        period = self._period(batch, 0)
        count = len(batch.values)
        # Log times never decrease, so without dead letters it is enough to check the last record.
        if not batch.origins and self._period(batch, count - 1) == period:
            return count
        for index in range(1, count):
            if self._period(batch, index) != period:
                return index
        return count
