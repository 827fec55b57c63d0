"""Builds the codecs that read records of any version of a topic's schema for one reader. Exports and queries share them."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import attrs
from msgspec import structs

from ayder.schemas.codecs import build_codec, run_schema_work
from ayder.schemas.decoding import Codec, Decode, ReadOptions
from ayder.schemas.errors import SpecRefused, Undecodable, Unresolvable
from ayder.schemas.history import MAX_WRITERS, SchemaHistory
from ayder.schemas.newer_versions import with_names_of
from ayder.schemas.registry_codecs import Schemas, incompatibilities
from ayder.schemas.subjects import Registered, SchemaContent

_CACHED_CODECS: Final = 64


class Candidate(NamedTuple):
    """A version that a value may have been written with, its codec, and the schema of that codec's results."""

    writer: Registered
    codec: Codec
    result: SchemaContent


@attrs.frozen
class FirstFit:
    """A codec that decodes with the first version that a value fits."""

    candidates: Sequence[Candidate]

    def decode(self, value: bytes, /) -> object:
        first = None
        for writer, codec, _ in self.candidates:
            try:
                return codec.decode(value)
            except Undecodable as error:
                if isinstance(error, Unresolvable) and writer.registered_ms:
                    raise  # the value fits this version, so another one would misread it
                first = first or (error.reason, error.path)
        raise Undecodable(*(first or ["the schema cannot read any version that existed when the record was written"]))


@attrs.define(eq=False)
class VersionCodecs:
    """The codecs for ``decode``, which names ``reader``. ``SpecRefused`` errors name ``path``, its place in the request."""

    schemas: Schemas
    reader: Registered
    decode: Decode
    options: ReadOptions
    path: str = "schema"
    follows: bool = False
    """Whether records of a newer version always get its types. Otherwise they do only if the reader cannot read that version."""
    _built: OrderedDict[int, Candidate | None] = attrs.field(factory=OrderedDict)

    @property
    def needs_writer(self) -> bool:
        """Whether decoding needs the writer's schema, and the values do not name it."""
        return self.decode.type == "avro" and self.decode.framing == "none"

    async def at(self, history: SchemaHistory, log_time_ms: int) -> FirstFit:
        """Return the codec for the records of a log time."""
        reader = self.reader
        names = history.writers(reader, log_time_ms) if self.needs_writer or self.follows else []
        if not names or names[0][0] != reader.name:
            count = MAX_WRITERS if self.needs_writer and self.decode.fallback else 1
            names += [(reader.name, version) for version in range(reader.version, 0, -1)[:count]]
        writers = filter(None, (self.schemas.find(*name) for name in names))
        if not self.needs_writer:
            return await self.of([*(writer for writer in writers if self.is_newer(writer)), reader])
        return await self.of(list(writers))

    async def of(self, writers: Sequence[Registered]) -> FirstFit:
        """Return a codec that tries these versions in order."""
        for writer in writers:
            if writer.id not in self._built:
                self._built[writer.id] = await self._candidate(writer)
            self._built.move_to_end(writer.id)
            if len(self._built) > _CACHED_CODECS:
                self._built.popitem(last=False)
        return FirstFit([candidate for writer in writers if (candidate := self._built[writer.id]) is not None])

    def is_newer(self, writer: Registered) -> bool:
        return writer.name == self.reader.name and writer.version > self.reader.version

    async def _candidate(self, writer: Registered) -> Candidate | None:
        own, written = self.reader.content, writer.content
        if writer.id == self.reader.id:
            return await self._build(writer, own)
        if self.is_newer(writer) and (self.follows or not await self._can_read(written)):
            has_names_in_values = written.type == "proto" and self.decode.encoding == "json"
            if written.type == own.type and not has_names_in_values:
                with suppress(SpecRefused):  # the restored names collide, or the schema has become too large
                    renamed = await run_schema_work(partial(with_names_of, own, written), own.text, written.text)
                    return await self._build(writer, renamed)
            return await self._build(writer, written)
        if writer.name == self.reader.name or await self._can_read(written):
            with suppress(SpecRefused):  # the versions are incompatible
                return await self._build(writer, own)
        return None

    async def _can_read(self, written: SchemaContent) -> bool:
        own = self.reader.content
        return not await run_schema_work(partial(incompatibilities, own, written, "backward"), own.text, written.text)

    async def _build(self, writer: Registered, result: SchemaContent) -> Candidate:
        decode = self.decode
        if writer.id != self.reader.id:
            resolves = self.needs_writer and result != writer.content
            decode = structs.replace(decode, type=result.type, writer_schema_text=writer.content.text if resolves else None)
        schemas = _WithReader(self.schemas, attrs.evolve(self.reader, content=result))
        return Candidate(writer, await build_codec(decode, self.path, schemas, self.options), result)


@attrs.frozen
class _WithReader:
    """A view of the registry that supplies the reader's schema, which may be a derived one."""

    _schemas: Schemas
    _reader: Registered

    def find(self, name: str, version: int | None) -> Registered:
        return self._reader

    def with_id(self, number: int) -> Registered | None:
        return self._schemas.with_id(number)
