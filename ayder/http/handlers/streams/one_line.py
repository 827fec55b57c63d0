"""Translates the one-line form of ``POST /broker/query`` into the JSON request that it stands for."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import attrs
import trio
from msgspec import structs

from ayder.http.handlers.streams.spec_body import spec_errors
from ayder.schemas.decoding import Codec, ReadOptions
from ayder.schemas.errors import SpecRefused, Violation
from ayder.streams.merge import Cursor, Merge
from ayder.streams.one_line.join import is_join, parse_join
from ayder.streams.one_line.query import OPERATOR, Word, parse_with_words
from ayder.streams.one_line.words import WordResolver
from ayder.streams.read_options import read_options
from ayder.streams.scheduler import execute, node_scheduler
from ayder.streams.spec import MAX_PAGE_MS, MAX_ROWS, JoinRequest, QueryRequest, TextRequest, read_join, read_query


@contextmanager
def _syntax_errors() -> Iterator[None]:
    with spec_errors():
        try:
            yield
        except ValueError as error:
            raise SpecRefused([Violation("query", str(error))]) from None


@attrs.define(eq=False)
class OneLineQuery:
    """A parsed one-line query or join. All methods raise ``AyderError`` (invalid_request) if it is invalid."""

    request: TextRequest
    body: dict[str, Any]
    """The equivalent JSON request, without the limits on its execution."""
    limit: int | None
    """The number in the ``limit`` clause."""
    words: list[Word]
    """The unquoted words that could be either a field name or a string. ``resolve_words`` decides."""
    warnings: list[str] = attrs.Factory(list)

    @classmethod
    def parse(cls, request: TextRequest) -> OneLineQuery:
        """Parse the request's text."""
        with _syntax_errors():
            if is_join(request.query):
                join = parse_join(request.query)
                return cls(request, join.sorted_body(), join.limit, [])
            parsed, words = parse_with_words(request.query)
        return cls(request, parsed.sorted_body(), parsed.limit, words)

    def sample_options(self) -> ReadOptions:
        """Return the decoding options for ``resolve_words``, under which any word may be the name of a Protobuf field."""
        options = read_options(self.spec())
        names = {name for word in self.words for path in (word.text, *OPERATOR.split(word.text)) for name in path.split(".")}
        return attrs.evolve(options, names=options.names | names)

    async def resolve_words(self, sample: Iterable[Cursor], codec: Codec) -> None:
        """Decide what the unquoted words mean from a sample of the topic, and update ``body`` and ``warnings``."""
        resolver = WordResolver(self.words, codec)
        scheduler, deadline = node_scheduler(), trio.current_time() + min(self.request.max_ms, MAX_PAGE_MS) / 1000
        async with scheduler.admitted(deadline):
            await execute(resolver, Merge(sample), scheduler, deadline, [codec])
        with _syntax_errors():
            self.warnings = resolver.resolve()

    def spec(self) -> QueryRequest | JoinRequest:
        """Return the validated request, with the limits on its execution."""
        request = self.request
        body = {**self.body, "max_bytes": request.max_bytes, "max_ms": request.max_ms, "explain": request.explain}
        rows = MAX_ROWS if self.limit is None else min(self.limit, MAX_ROWS)
        with spec_errors():
            if "left" in body:
                sources = {side: {"topic": body[side]["topic"]} for side in ("left", "right")}
                return read_join({**body, **sources, "emit": {**body["emit"], "max_rows": rows}})
            if "aggregate" in body:
                return read_query(body)
            body["transform"] = {**body.get("transform", {}), "emit_rows": rows}
            return structs.replace(read_query({**body, "max_ms": MAX_PAGE_MS}), max_ms=request.max_ms)
