"""Finds erased record keys in the table rows and stored groups of a continuous query.

A user can *erase* a record key, such as the customer id ``ann``. A query may have copied that id into its *table* (the KV
namespace that it writes rows to) or into its groups. These functions examine each entry of both:

* A row or group that has ``ann`` in one of its key fields is deleted.
* Other groups lose only the values that equal ``ann``, for example in a ``distinct`` count. Sums stay as they are, because the
  origin of their values is not tracked.
* Other rows lose such values from the results of ``list``, ``first``, ``last``, ``min`` and ``max``.

This applies only to the declared fields (``declarations.py``), so each field has its own ``ErasedKeys``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, Final

import msgspec

from ayder.model.erasure import Erasure
from ayder.model.owners import SCOPE_BYTES, digest_of, split_owners
from ayder.streams.aggregation.json_rows import encode, stored_text_of, text_of
from ayder.streams.continuous.group_state import key_values_of
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, key_paths
from ayder.streams.fields.expressions import MISSING, getter
from ayder.streams.fields.field_names import field_names, measure_names

_decode: Final = msgspec.json.Decoder(float_hook=Decimal).decode
_KEY_FIELD: Final = re.compile(rb"((?:[^|\\]|\\.)*)(?:\||$)")  # one field of a row's key: "|" separates fields, "\" escapes
_ESCAPED: Final = re.compile(rb"\\(.)")
_SHOW_VALUES: Final = frozenset({"first", "last", "list", "min", "max"})
_KEEP_VALUES: Final = _SHOW_VALUES | {"distinct", "approx_distinct"}


def stored_fields(spec: StreamQuery | StreamJoin) -> list[str]:
    """Return the paths of the fields whose values a query keeps in its keys and groups. A join's go by their left paths."""
    if isinstance(spec, StreamJoin):
        return spec.on.left
    measured = [measure.field or "" for measure in spec.aggregate.measures if measure.op in _KEEP_VALUES]
    return [*key_paths(spec), *spec.aggregate.group_by, *measured]


def shown_fields(spec: StreamQuery | StreamJoin) -> dict[str, str]:
    """Return the paths of the fields whose values appear in a group's row, by the name of their measure."""
    measures = [] if isinstance(spec, StreamJoin) else spec.aggregate.measures
    named = zip(measure_names(measures), measures, strict=True)
    return {name: measure.field or "" for name, measure in named if measure.op in _SHOW_VALUES}


class ErasedKeys:
    """The keys of several erasures. Only their salted digests are known, because the keys themselves must not be kept."""

    def __init__(self, erasures: Iterable[Erasure]) -> None:
        self._by_salt: dict[bytes, set[bytes]] = {}
        for erasure in erasures:
            self._by_salt.setdefault(erasure.salt, set()).update(erasure.digests)

    def __bool__(self) -> bool:
        return bool(self._by_salt)

    def matches(self, key: bytes) -> bool:
        return any(digest_of(salt, key) in digests for salt, digests in self._by_salt.items())

    def matches_value(self, value: Any) -> bool:
        """Return whether a field's value equals an erased key, either as written or in the normalised form that row keys use."""
        return any(map(self.matches, _spellings(value)))

    def matches_any(self, value: Any) -> bool:
        """Return whether a key field equals an erased key, or is an array or object that contains one."""
        return any(map(self.matches, texts_in(value)))


class ErasedOwners:
    """The owners that several erasures name."""

    def __init__(self, erasures: Iterable[Erasure]) -> None:
        self._scopes: dict[bytes, list[set[int]]] = {}
        for erasure in erasures:
            scopes = erasure.scopes
            for digest in erasure.digests:
                self._scopes.setdefault(digest, []).append(scopes)

    def matches(self, owners: bytes) -> bool:
        return any(
            int.from_bytes(owner[:SCOPE_BYTES]) in scopes
            for owner in split_owners(owners)
            for scopes in self._scopes.get(owner[SCOPE_BYTES:], ())
        )


def _spellings(value: Any) -> list[bytes]:
    if value is None:
        return []
    return [text.encode(errors="surrogatepass") for text in {text_of(value), stored_text_of(value)}]  # such as "7.0" and "7"


def texts_in(value: Any) -> Iterator[bytes]:
    """Yield a value as a key could spell it, or else everything that an array or object contains."""
    unvisited = [value]
    while unvisited:
        value = unvisited.pop()
        if isinstance(value, msgspec.Raw):
            unvisited.append(_decode(value))
        elif isinstance(value, list):
            unvisited += value
        elif isinstance(value, dict):
            unvisited += [*value, *value.values()]
        else:
            yield from _spellings(value)


# -- table rows -----------------------------------------------------------------------------------------------------
def key_fields_of_row(row: bytes, spec: StreamQuery | StreamJoin) -> list[Any] | None:
    """Return the values of the key fields in the row of a group or a join, or ``None`` if it is not such a query's."""
    return _key_fields(decode_row(row), spec)


def _key_fields(row: dict[str, Any], spec: StreamQuery | StreamJoin) -> list[Any] | None:
    if isinstance(spec, StreamJoin):
        return parts if isinstance(parts := row.get("key_parts"), list) else None
    group = row.get("group")
    paths = spec.aggregate.group_by
    # An old query has named the fields by their paths.
    return list(group.values()) if isinstance(group, dict) and list(group) in (paths, field_names(paths)) else None


def shown_values(row: bytes, spec: StreamQuery | StreamJoin) -> Iterator[tuple[str, bytes]]:
    """Yield the path and the text of each field's value that a group's row shows."""
    record = decode_row(row)
    values = list(zip(stored_fields(spec), _key_fields(record, spec) or (), strict=False))
    values += [(path, record.get(name)) for name, path in shown_fields(spec).items()]
    return ((path, text) for path, value in values for text in texts_in(value))


def split_key(key: bytes) -> list[bytes]:
    """Split a row's key, such as ``DE|Berlin``, into its fields."""
    fields = _KEY_FIELD.findall(key)[:-1]  # the pattern also matches the empty string at the very end
    return [_ESCAPED.sub(rb"\1", field) for field in fields]


def fields_of_truncated_key(key: bytes, row: bytes, paths: Sequence[str]) -> list[str]:
    """Recover the fields of a key that was too long and was truncated. ``paths`` names these fields.

    The fields before the cut come from the key, and the others from the row. A field that the row lacks is returned as empty,
    which is right if the record lacked it too. But the query may just not have selected the field, so the caller must check
    that the result gives the same key again.
    """
    complete_fields = split_key(key)[:-1]
    fields = [field.decode(errors="replace") for field in complete_fields]
    record = decode_row(row)
    for path in paths[len(complete_fields) :]:
        if path in record:  # a selected field is named by its whole path, as in {"user.id": 7}
            value = record[path]
        else:
            value = getter(path)(record)
        fields.append("" if value is MISSING else stored_text_of(value))
    return fields


def clean_measures(row: bytes, in_measures: Mapping[str, ErasedKeys]) -> bytes | None:
    """Return a row without the erased keys in the named measures, or ``None`` if it needs no change."""
    record = decode_row(row)
    cleaned: dict[str, Any] = {}
    for name, erased in in_measures.items():
        result = record.get(name)
        if isinstance(result, list):
            kept = [item for item in result if not erased.matches_value(item)]
            if len(kept) < len(result):
                cleaned[name] = kept
        elif erased.matches_value(result):
            cleaned[name] = None
    return encode(record | cleaned) if cleaned else None


def decode_row(row: bytes) -> dict[str, Any]:
    """Decode a row. Users can also write to a table, so a value that is not a JSON object counts as an empty one."""
    try:
        record = _decode(row)
    except (msgspec.MsgspecError, RecursionError, ArithmeticError, ValueError):
        return {}
    return record if isinstance(record, dict) else {}


# -- stored groups --------------------------------------------------------------------------------------------------
def clean_group(entry: Any, in_key_fields: Sequence[ErasedKeys], measures: Sequence[tuple[str, ErasedKeys]]) -> Any:
    """Return a stored group without erased values, or ``None`` if the whole group must be deleted.

    ``measures`` has each of the query's aggregate functions, such as ``"distinct"``, with the keys to erase from its values.
    """
    key_values, start_ms, end_ms, last_ms, count, accumulators, *rest = entry  # ``rest`` only links to further entries
    if any(erased.matches_any(value) for erased, value in zip(in_key_fields, key_values_of(entry), strict=True)):
        return None
    cleaned = [clean_accumulator(op, state, erased) for (op, erased), state in zip(measures, accumulators, strict=True)]
    return (key_values, start_ms, end_ms, last_ms, count, tuple(cleaned), *rest)


def clean_accumulator(op: str, state: Any, erased: ErasedKeys) -> Any:
    """Return an accumulator's state (``streams/aggregation/aggregates.py``) without the values that equal an erased key."""
    match op:
        case "distinct" | "approx_distinct" if type(state) is tuple:  # otherwise it is a sketch, which holds only hashes
            # A boolean is stored inside a tuple, so that true differs from 1. It is always kept.
            return tuple([value for value in state if type(value) is tuple or not erased.matches_value(value)])
        case "first" | "last":
            _position, value = state
            if erased.matches_value(value):
                return (None, None)  # as if the group had no value yet
            return state
        case "list":
            items, is_truncated = state
            kept = [(time_ms, arrival, value) for time_ms, arrival, value in items if not erased.matches_value(value)]
            return (tuple(kept), is_truncated)
        case "min" | "max":
            number, as_written, text = state  # the extreme number, that number as the record had it, and the extreme string
            if erased.matches_value(as_written):
                number = None
                as_written = None
            if erased.matches_value(text):
                text = None
            return (number, as_written, text)
        case _:
            return state
