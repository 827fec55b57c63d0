"""Builds the codecs with which one schema version, the *reader*, reads values that were written with others, the *writers*.

A stored value rarely says which version wrote it. ``record_codecs.py`` therefore lists the possible writers of a record,
``VersionCodecs`` builds a ``Candidate`` for each, and ``FirstFit`` tries the candidates in order.

Results normally have the reader's fields. A request that leaves the choice of schema to the topic *follows the topic*, and also
accepts the writer's fields. If the reader is version 2 of ``order``, the first row that applies decides:

===  ================================================================  ============================================
Row  Writer                                                            Schema of the result
===  ================================================================  ============================================
1    ``order`` 2                                                       the reader
2    ``order`` 3, if the query is continuous or 2 cannot read 3        version 3, with the field names of version 2
3    ``order`` 1 in Protobuf's JSON, when following the topic          version 1, with the field names of version 2
4    any ``order``, or another Avro schema that the reader can read    the reader
5    any other schema, when following the topic                        the writer
6    no codec could be built above, and values may fall back           the writer
7    any other schema                                                  none: the writer is not tried
===  ================================================================  ============================================

Row 2 keeps the newer version's types, because its values may not fit the older ones: a field may have grown to 64 bits.

In row 4, the reader may still fail on an Avro value, for example on an enum symbol that it lacks. When following the topic,
that value *falls back* to the writer's fields. The codec does this if it is built with ``ReadOptions.falls_back_to_writer``.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import attrs
import msgspec
from msgspec import structs

from ayder.schemas.codec_cache import CodecCache
from ayder.schemas.codecs import build_codec, run_schema_work
from ayder.schemas.decoding import Codec, Decode, ReadOptions
from ayder.schemas.errors import OverLimit, SpecRefused, Undecodable, Unresolvable
from ayder.schemas.registry_codecs import Schemas, incompatibilities
from ayder.schemas.versions.history import UNDATED
from ayder.schemas.versions.newer_versions import with_names_of
from ayder.schemas.versions.subjects import Registered, SchemaContent

_validate_json = msgspec.json.Decoder(msgspec.Raw).decode
NO_CANDIDATE: Final = "the schema cannot read any version that the record may have been written with"


class Candidate(NamedTuple):
    """A version that a value may have been written with, its codec, and the schema of that codec's results."""

    writer: Registered
    codec: Codec
    result: SchemaContent

    def rules_out_others(self, error: Undecodable) -> bool:
        """Return whether this codec's error shows that no further candidate may be tried.

        ``Unresolvable`` means that the bytes fit this writer, and only their conversion to the reader failed. Another candidate
        would misread them. But if the writer's registration time is unknown, it may be newer than the record, and fit by chance.
        """
        return isinstance(error, Unresolvable) and self.writer.registered_ms != UNDATED


@attrs.frozen
class FirstFit:
    """A codec that decodes with the first candidate that a value fits."""

    candidates: Sequence[Candidate]
    prefers_plain_json: bool = False
    """Whether a JSON object is left to the caller's plain JSON fallback, even if its bytes also fit a candidate."""

    def is_left_to_plain_json(self, value: bytes) -> bool:
        """Return whether the candidates are skipped for this value, because of ``prefers_plain_json``."""
        if not (self.prefers_plain_json and value.startswith(b"{")):
            return False
        try:
            _validate_json(value)
        except (msgspec.DecodeError, RecursionError):
            return False
        return True

    def decode(self, value: bytes, /) -> object:
        if self.is_left_to_plain_json(value):
            raise Undecodable("the value is plain JSON")
        failures = []  # not the exceptions, whose tracebacks would form a reference cycle with this frame
        for candidate in self.candidates:
            try:
                return candidate.codec.decode(value)
            except Undecodable as error:
                if candidate.rules_out_others(error):
                    raise
                failures.append((type(error), error.reason, error.path))
        if failures:
            kind, reason, path = failures[0]  # from the most likely writer
            raise (OverLimit if issubclass(kind, OverLimit) else Undecodable)(reason, path)
        raise Undecodable(NO_CANDIDATE)


class _Attempt(NamedTuple):
    """A writer to build a candidate for, and the options for its codec."""

    writer: Registered
    options: ReadOptions


@attrs.define(eq=False)
class VersionCodecs:
    """Builds and caches the codecs for one source (input topic) of a request."""

    schemas: Schemas
    path: str = "schema"
    """The source's place in the request, for ``SpecRefused`` errors."""
    is_continuous: bool = False
    _built: CodecCache[object, Candidate | None] = attrs.field(factory=CodecCache)

    async def candidates(
        self, reader: Registered, writers: Sequence[Registered], decode: Decode, options: ReadOptions
    ) -> list[Candidate]:
        """Return a candidate for each writer that can be read, in the encoding and framing of ``decode``."""
        may_fall_back = decode.follow == "topic" and decode.type == "avro"
        if may_fall_back:
            attempts = _attempts_with_fallback(reader, writers, options)
        else:
            attempts = [_Attempt(writer, options) for writer in writers]

        candidates = [await self._cached(reader, attempt.writer, decode, attempt.options) for attempt in attempts]
        return [candidate for candidate in candidates if candidate is not None]

    async def _cached(self, reader: Registered, writer: Registered, decode: Decode, options: ReadOptions) -> Candidate | None:
        key = (reader.id, writer.id, decode.encoding, decode.framing, options)
        if key not in self._built:
            candidate = await self._candidate(reader, writer, decode, options)
            self._built.add(key, candidate, reader.content.text, writer.content.text)
        return self._built[key]

    async def _candidate(self, reader: Registered, writer: Registered, decode: Decode, options: ReadOptions) -> Candidate | None:
        """Apply the table in the module's docstring."""
        build = partial(self._build, writer, decode, options)
        follows_topic = decode.follow == "topic"

        if writer.id == reader.id:
            # Unlike ``build``, this leaves ``decode`` as it is, so that its mistakes are reported.
            codec = await build_codec(decode, self.path, _WithReader(self.schemas, reader), options)
            return Candidate(writer=reader, codec=codec, result=reader.content)  # row 1

        if is_newer(writer, than=reader) and (self.is_continuous or not await _can_read(reader, writer)):
            with suppress(SpecRefused):  # the reader's names collide with new ones, or the schema has become too large
                return await build(result=await _under_readers_names(reader, writer))  # row 2
            return await build(result=writer.content)  # row 2, without the renaming

        with suppress(SpecRefused):  # no codec can be built for this pair of schemas
            if follows_topic and is_newer(reader, than=writer) and has_names_in_values(decode):
                with suppress(SpecRefused):  # the reader has given a field the name of one that it has removed
                    if await _can_read(reader, writer):  # or else a number may belong to another field now
                        return await build(result=await _under_readers_names(reader, writer, restores_removed=False))  # row 3
                return await build(result=writer.content)  # row 3, without the renaming
            if await _resolves(reader, writer, decode):
                return await build(result=reader.content)  # row 4
            if follows_topic:
                return await build(result=writer.content)  # row 5

        # No codec converts this writer's values to the reader, so all of them fall back, if that is allowed.
        if options.falls_back_to_writer:
            with suppress(SpecRefused):
                return await build(result=writer.content)  # row 6
        return None  # row 7

    async def _build(self, writer: Registered, decode: Decode, options: ReadOptions, result: SchemaContent) -> Candidate:
        """Build the candidate that decodes the writer's values to the schema ``result``. Raises ``SpecRefused``."""
        decode = structs.replace(decode, type=result.type, writer_schema_text=None)
        if result.type == "avro":  # the reader may be Protobuf
            decode = structs.replace(decode, message=None, proto_names=False)
        if needs_writer(decode) and result != writer.content:
            decode = structs.replace(decode, writer_schema_text=writer.content.text)
        if has_names_in_values(decode) and result.text == writer.content.text and result != writer.content:
            options = attrs.evolve(options, written_names=writer.content.compiled)
        # ``result`` may not be a registered version, so it borrows the writer's name and id.
        result_version = attrs.evolve(writer, content=result)
        schemas = _WithReader(self.schemas, result_version)
        return Candidate(writer, await build_codec(decode, self.path, schemas, options), result)


def _attempts_with_fallback(reader: Registered, writers: Sequence[Registered], options: ReadOptions) -> list[_Attempt]:
    """Return the attempts for a request in which a value that the reader cannot read gets its writer's fields."""
    with_fallback = attrs.evolve(options, falls_back_to_writer=True)
    attempts = []
    last_resorts = []
    for writer in writers:
        if writer.registered_ms == UNDATED and writer.id != reader.id:
            # This version may be newer than the record, so its own fields are used only after all other writers have failed.
            attempts.append(_Attempt(writer, options))
            last_resorts.append(_Attempt(writer, with_fallback))
        else:
            attempts.append(_Attempt(writer, with_fallback))
    return attempts + last_resorts


def needs_writer(decode: Decode) -> bool:
    """Return whether decoding needs the writer's schema, and the values do not name it."""
    return decode.type == "avro" and decode.framing == "none"


def has_names_in_values(decode: Decode) -> bool:
    """Return whether values name their fields, and the schema has no aliases by which to match an earlier name."""
    return decode.type == "proto" and decode.has_json_encoding


def is_newer(schema: Registered, *, than: Registered) -> bool:
    """Return whether both are versions of one schema, and the first is the later one."""
    return schema.name == than.name and schema.version > than.version


def is_same_schema(writer: Registered, reader: Registered) -> bool:
    """Return whether both are versions of one schema, and of one type."""
    return writer.name == reader.name and writer.content.type == reader.content.type


async def _resolves(reader: Registered, writer: Registered, decode: Decode) -> bool:
    """Return whether the writer's values are converted to the reader's schema."""
    if is_same_schema(writer, reader):
        return True
    # The field numbers of two Protobuf schemas may match by chance, whereas Avro matches fields by name.
    return decode.type == "avro" and await _can_read(reader, writer)


async def _can_read(reader: Registered, writer: Registered) -> bool:
    find_reasons = partial(incompatibilities, reader.content, writer.content, "backward")
    return not await run_schema_work(find_reasons, reader.content.text, writer.content.text)


async def _under_readers_names(reader: Registered, writer: Registered, *, restores_removed: bool = True) -> SchemaContent:
    """Return the writer's version with the reader's names, if possible, so that a query's field paths keep their meaning."""
    if not is_same_schema(writer, reader):
        return writer.content
    rename = partial(with_names_of, reader.content, writer.content, restores_removed=restores_removed)
    return await run_schema_work(rename, reader.content.text, writer.content.text)


@attrs.frozen
class _WithReader:
    """A view of the registry that makes ``build_codec`` use a given reader's schema, even one that is not registered."""

    _schemas: Schemas
    _reader: Registered

    def find(self, name: str, version: int | None) -> Registered:
        return self._reader

    def with_id(self, number: int) -> Registered | None:
        return self._schemas.with_id(number)
