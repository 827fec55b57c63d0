"""Decodes a batch of plain JSON values at once, building only the top-level fields that a query uses."""

from __future__ import annotations

from collections.abc import Iterable
from decimal import Decimal
from typing import Any, Final, TypedDict

import msgspec

from ayder.formats.json_depth import MAX_JSON_DEPTH
from ayder.schemas.decoding import Codec
from ayder.schemas.errors import Undecodable
from ayder.streams.expressions import segments

_MAX_BATCH_BYTES: Final = 128 << 10
"""Maximum size of a batch to decode without pausing."""


class BatchDecoder:
    """A faster way to decode batches in which every value is a well-formed JSON object."""

    def __init__(self, codec: Codec, paths: Iterable[str]) -> None:
        self._decode_all_fields = codec.decode
        # A path such as a.b can also refer to a top-level field whose name contains the dot.
        names = {".".join(parts[:count]) for parts in map(segments, paths) for count in range(1, len(parts) + 1)}
        fields = TypedDict("fields", dict.fromkeys(names, Any), total=False)  # type: ignore[misc]
        self._decode_used_fields = msgspec.json.Decoder(fields, float_hook=Decimal).decode

    def decode(self, values: list[bytes]) -> list[Any] | None:
        """Return the objects, or ``None`` if the caller must decode the values one at a time."""
        longest = max(map(len, values))
        try:
            if longest <= MAX_JSON_DEPTH:  # each level of nesting takes a byte, so these values are within the codec's limits
                b"\n".join(values).decode()  # msgspec does not validate the UTF-8 of the fields that it skips
                return list(map(self._decode_used_fields, values))
            if sum(map(len, values)) > _MAX_BATCH_BYTES:
                return None
            records = list(map(self._decode_all_fields, values))
        except (Undecodable, msgspec.MsgspecError, ValueError, ArithmeticError, RecursionError):
            return None
        return records if set(map(type, records)) == {dict} else None
