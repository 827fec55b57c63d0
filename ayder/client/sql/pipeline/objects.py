"""Removes the nulls that SQL adds to nested objects on their way through a pipeline.

A nested object becomes a struct with the fields of *all* records. If one record has ``{"name": "Ann"}`` and another
``{"mail": null}``, SQL writes the first as ``{"name": "Ann", "mail": null}``, which in a merge patch means "delete ``mail``".

To tell an added null from one that the producer wrote, each object in an output row is compared with its *original* in the source
record. How the original is found depends on the column (see ``lineage.py``):

* A *copied* column, as in ``select user``, is a field of the record, so the original is at the same place in that field.
* An object that is *passed on* in another way, as in ``select unnest(users)``, has an unknown origin. Its possible originals are
  the record's objects that have values in the same fields. A null is removed if all of those lack the field. If they disagree,
  or there are none, or the object has become text, the null stays and the caller warns.

For example, ``unnest`` turns ``[{"id": 1}, {"id": 2, "mail": null}]`` into two rows with a null ``mail``. The first matches only
``{"id": 1}``, so it loses the null. The second keeps it.

Nulls that the statement itself writes, as in ``{'name': name, 'mail': null}``, always stay.

A ``ValueType`` is the name of a scalar type, or one of ``{"list": type}``, ``{"map": type}`` and ``{"struct": {name: type}}``.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from ayder.client.sql.column_types import Fields
from ayder.client.sql.inexact_values import Row
from ayder.client.sql.pipeline.lineage import Lineage
from ayder.client.sql.syntax import Node, arguments_of, nodes, text_of_constant
from ayder.client.sql.value_types import REJECTED, ValueType

_Names = frozenset[str]
_Object = dict[str, Any]
_CHANGES_STRUCT: Final = ("struct_insert", "struct_update")
_NULL_IN_TEXT: Final = re.compile(r"""["']([^"']*)(?:":null|': NULL)""")
"""Matches a null field of a struct that has become JSON text, or has been cast to ``VARCHAR``."""
_decode = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encode = msgspec.json.Encoder().encode


class _Original(NamedTuple):
    value: _Object
    struct_fields: _Names
    """The fields that the object has in SQL, including the added ones."""


def omit_missing_fields(copies: Iterable[Row], values: Sequence[bytes]) -> None:
    """Remove the top-level nulls that SQL has added to copies of these values, so that a schema's defaults apply."""
    for row in copies:
        if b":null" not in row.value:
            continue
        with suppress(*REJECTED):  # it has a number that JSON lacks, so the schema refuses it anyway
            fields = _decode_fields(row.value)
            original = _decode_fields(values[row.record])
            row.value = _encode({name: value for name, value in fields.items() if name in original or bytes(value) != b"null"})


class AddedNulls:
    """Finds the added nulls in the rows of one statement, for one set of column types."""

    def __init__(self, query: Node, lineage: Lineage, fields: Fields, references: Iterable[Fields], *, uses_value: bool) -> None:
        """``references`` are the fields of the other topics. ``uses_value`` says whether the statement reads ``_value``."""
        self._lineage = lineage
        self._fields = fields
        self._uses_value = uses_value
        self._copied = {column: name for column, name in lineage.copied.items() if _has_struct(fields[name])}
        """The source field of each copied column that contains a struct."""

        self._passed_fields = set[str]()
        """The names of the fields of every struct that may be passed on."""
        for topic_fields in [fields, *references]:
            for path, names in _structs_in({"struct": topic_fields}, ()):
                if lineage.passes_on(path, is_source=topic_fields is fields):
                    self._passed_fields |= names

        self._built = set[_Names]()
        """The lower-case field names of each object that the statement builds."""
        self._assigned = set[str]()
        """The lower-case names of the fields that it sets in existing structs."""
        self.may_be_merged = False
        """Whether a struct may reach ``json_merge_patch``, which would act on its nulls before they can be removed."""
        for node in nodes(query):
            self._note_call(node)

    def _note_call(self, node: Node) -> None:
        function = node.get("function_name", "").lower()
        if function == "struct_pack":
            self._built.add(frozenset(map(_field_name, arguments_of(node))))
        elif function == "json_object":
            keys = arguments_of(node)[::2]  # keys and values alternate
            self._built.add(frozenset(text_of_constant(key).lower() for key in keys))
        elif function == "json_merge_patch":
            self.may_be_merged = bool(self._passed_fields)
        elif function in _CHANGES_STRUCT:
            assignments = arguments_of(node)[1:]  # the first argument is the struct
            self._assigned.update(map(_field_name, assignments))

    @property
    def has_objects(self) -> bool:
        """Whether any struct is copied or passed on."""
        return bool(self._copied or self._passed_fields)

    def may_be_in(self, row: bytes) -> bool:
        """Return whether a row has a null field, in JSON or in the text of a struct. This is much faster than ``remove``."""
        return b":null" in row or b": NULL" in row

    def remove(self, rows: list[bytes], record: bytes) -> tuple[list[bytes], list[str]]:
        """Return the rows of one record without the added nulls, and the names of the columns in which some may remain."""
        try:
            document = _decode(record)
            decoded_rows = list(map(_decode, rows))
        except REJECTED:  # a row is too deep, or has a number that JSON lacks
            return rows, ["*"]  # the warning is about all columns

        originals = _Originals(self._passed_objects(document), self._assigned)
        uncertain = []
        for columns in decoded_rows:
            for column, value in columns.items():
                if column in self._copied:
                    _remove_from_copy(value, document.get(self._copied[column]))
                elif self._passed_fields and column not in self._lineage.copied:
                    is_certain = self._remove_by_match(value, originals)
                    if not is_certain:
                        uncertain.append(column)
        return list(map(_encode, decoded_rows)), uncertain

    def _passed_objects(self, document: _Object) -> Iterator[_Original]:
        if not self._passed_fields:
            return
        for path, original in _objects_in(document, {"struct": self._fields}, ()):
            if self._uses_value or self._lineage.passes_on(path):  # ``_value`` is the whole record, with all its objects
                yield original

    def _remove_by_match(self, value: Any, originals: _Originals) -> bool:
        """Remove the added nulls from a value of unknown origin, in place. Return whether none can remain."""
        is_certain = True
        for item in _nested_values(value):
            if isinstance(item, dict):
                is_certain &= self._remove_from_object(item, originals)
            elif isinstance(item, str):  # it may be an object that has become text, from which nothing can be removed
                null_fields = _NULL_IN_TEXT.findall(item)
                if originals.added_fields.intersection(null_fields):
                    is_certain = False
        return is_certain

    def _remove_from_object(self, item: _Object, originals: _Originals) -> bool:
        """Remove each null field that all possible originals of ``item`` lack. Return whether no added null can remain."""
        nulls = {name for name, inner in item.items() if inner is None and name.lower() not in self._assigned}
        if nulls.isdisjoint(self._passed_fields):
            return True
        is_built_by_statement = frozenset(map(str.lower, item)) in self._built
        if is_built_by_statement:
            return True
        matches = originals.fields_of_matches(item)
        if not matches:
            return False

        originals_agree = True
        for name in nulls:
            has_field = [name in fields for fields in matches]
            if not any(has_field):
                del item[name]
            elif not all(has_field):
                originals_agree = False
        return originals_agree


class _Originals:
    """The objects of one record that may be passed on, indexed so that unnesting a long list does not take quadratic time."""

    def __init__(self, originals: Iterable[_Original], assigned: set[str]) -> None:
        self._assigned = assigned
        self._index = defaultdict[object, set[tuple[_Names, _Names]]](set)
        """For each of the ``_keys``, the matching objects as pairs: their own field names, and those that they have in SQL."""
        self.added_fields = set[str]()
        """The names of the fields that SQL adds to any of them."""
        for value, struct_fields in originals:
            self.added_fields |= struct_fields - value.keys()
            for key in self._keys(value):
                self._index[key].add((frozenset(value), struct_fields))

    def _keys(self, value: _Object) -> tuple[object, object]:
        """Return an object's two index keys, the more precise one first.

        The precise key has the names of the non-null fields, and their strings and integers. SQL may rewrite a string that is a
        time, so the other key has only the names.
        """
        filled = {name: item for name, item in value.items() if item is not None and name.lower() not in self._assigned}
        names = frozenset(filled)
        scalars = frozenset((name, item) for name, item in filled.items() if isinstance(item, str | int))
        precise_key = (names, scalars)
        return precise_key, names

    def fields_of_matches(self, item: _Object) -> list[_Names]:
        """Return the field names of the originals that ``item`` may have come from."""
        for key in self._keys(item):
            candidates = self._index.get(key, ())
            # SQL writes every field of a struct, so ``item`` cannot have come from a struct with a field that it lacks.
            matches = [own_fields for own_fields, struct_fields in candidates if struct_fields <= item.keys()]
            if matches:
                return matches
        return []


def _field_name(argument: Node) -> str:
    """Return the name that an argument gives to a struct's field, which is ``a`` for both ``a := 1`` and ``t.a``."""
    return str(argument["alias"] or argument.get("column_names", [""])[-1]).lower()


def _remove_from_copy(copy: Any, original: Any) -> None:
    """Remove from ``copy``, in place and at any depth, each null field that ``original`` lacks."""
    if isinstance(copy, dict) and isinstance(original, dict):
        for name, item in list(copy.items()):
            if name in original:
                _remove_from_copy(item, original[name])
            elif item is None:
                del copy[name]
    elif isinstance(copy, list) and isinstance(original, list):
        for item, original_item in zip(copy, original, strict=False):
            _remove_from_copy(item, original_item)


def _nested_values(value: Any) -> list[Any]:
    """Return a value and everything in it."""
    values = [value]
    for item in values:  # the list grows during the iteration
        if isinstance(item, dict):
            values += item.values()
        elif isinstance(item, list):
            values += item
    return values


def _nested_objects(value: Any) -> list[_Object]:
    return [item for item in _nested_values(value) if isinstance(item, dict)]


def _has_struct(kind: ValueType) -> bool:
    return next(_structs_in(kind, ()), None) is not None


def _structs_in(kind: ValueType, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], _Names]]:
    """Yield the path and the field names of each struct in a type."""
    if isinstance(kind, str):
        return
    ((container, inner),) = kind.items()
    if container != "struct":
        yield from _structs_in(inner, path)
        return
    yield path, frozenset(inner)
    for name, field in inner.items():
        yield from _structs_in(field, (*path, name))


def _objects_in(value: Any, kind: ValueType, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], _Original]]:
    """Yield each object in a value of the type ``kind``, with its path."""
    if isinstance(kind, str):  # JSON, to which SQL adds nothing
        yield from ((path, _Original(item, frozenset(item))) for item in _nested_objects(value))
    elif isinstance(value, list):
        for item in value:
            yield from _objects_in(item, kind.get("list", "json"), path)
    elif isinstance(value, dict):
        fields = kind.get("struct", {})
        map_item_type = kind.get("map", "json")
        yield path, _Original(value, frozenset(fields or value))  # a map keeps its own keys
        for name, item in value.items():
            yield from _objects_in(item, fields.get(name, map_item_type), (*path, name))
