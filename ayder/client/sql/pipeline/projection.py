"""Removes the nested fields that a pipeline's statement does not read, so that their values cannot fail a record.

For ``select after.id, op from changes``, the value ``{"after": {"id": 1, "load": 0.5}, "op": "u", "source": {}}`` becomes
``{"after": {"id": 1}, "op": "u"}``. Types are then learned and checked as usual, and DuckDB reads the same smaller value.

The paths that a statement names form a tree of ``Paths``, here ``{"after": {"id": None}, "op": None}``. ``None`` keeps a whole
value. Names are in lower case and without their scopes, so a field may be kept needlessly, but none that is read is removed.
``syntax.py`` describes the statement's tree.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeAlias

import msgspec

from ayder.client.sql.pipeline.lineage import reference_aliases, table_names
from ayder.client.sql.query_names import field_names, is_metadata_name, may_be_renamed, method_receiver
from ayder.client.sql.syntax import Node, arguments_of, nodes, text_of_constant
from ayder.client.sql.value_types import REJECTED

_Step: TypeAlias = str | int
"""The lower-case name of a field, or ``_ANY_ITEM``."""
Paths: TypeAlias = dict[_Step, "Paths | None"]

_ANY_ITEM: Final = 0
"""The step from an array to one of its items."""
_ONLY_UNREAD_FIELDS: Final = {"(other fields)": None}
"""Replaces an object that would be left empty. That would get the type ``JSON``, in which a misspelt field is no error."""
_READS_UNNAMED_COLUMNS: Final = ("POSITIONAL_REFERENCE", "PIVOT", "SHOW_REF")
_EXTRACTS: Final = ("struct_extract", "array_extract", "->>")
_PLAIN_NAME: Final = re.compile(r"[^\W\d]\w*")
"""Matches a constant that can only be a field's name, and not an index, a JSON path or a JSON pointer."""
_decode_record = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_level = msgspec.json.Decoder(dict[str, msgspec.Raw] | list[msgspec.Raw] | None).decode


class Projection:
    """The part of each value of the topic ``source`` that a statement reads."""

    def __init__(self, tree: Node, source: str) -> None:
        self._paths = _paths_read(tree, source.lower())
        # Only the columns in ``field_names`` get a type, so there is often nothing else to remove.
        if self._paths is not None and not any(self._paths.values()) and field_names(tree) is not None:
            self._paths = None

    def apply(self, values: list[bytes]) -> list[bytes]:
        """Return JSON objects without the fields that the statement does not read. An empty value stays empty."""
        paths = self._paths
        if paths is None:
            return values
        return [value and _projected_record(value, paths) for value in values]


def _projected_record(value: bytes, paths: Paths) -> bytes:
    try:
        fields = _decode_record(value)
    except REJECTED:  # the check of its types reports that
        return value
    # A field such as ``_key`` changes the name of a metadata column, even if it is not read itself.
    read = {name: item for name, item in fields.items() if name.lower() in paths or is_metadata_name(name)}
    return msgspec.json.encode({name: _projected(item, paths.get(name.lower())) for name, item in read.items()})


def _projected(value: msgspec.Raw, paths: Paths | None) -> Any:
    """Return the parts of a JSON value that are on the ``paths``. A value with an unexpected shape is kept whole."""
    if paths is None:
        return value
    try:
        level = _decode_level(value)
    except REJECTED:
        return value
    if isinstance(level, list) and paths.keys() == {_ANY_ITEM}:
        return [_projected(item, paths[_ANY_ITEM]) for item in level]
    if level and isinstance(level, dict) and _ANY_ITEM not in paths:
        read = {name: _projected(item, paths[lower]) for name, item in level.items() if (lower := name.lower()) in paths}
        return read or _ONLY_UNREAD_FIELDS
    return value


def _paths_read(tree: Node, source: str) -> Paths | None:
    """Return the paths that a statement may read in its source, or ``None`` if it may read everything."""
    references = reference_aliases(tree, source)
    tables = table_names(tree) | {source}
    if any(_reads_unnamed_columns(node) for node in nodes(tree)):
        return None

    paths: Paths = {}
    for path in _named_paths(tree):
        is_whole_row = not path or (path[-1] in tables and path[-1] not in references)
        if is_whole_row:
            return None
        # In ``t.a``, the first name may be that of a column or of a table.
        for start in range(len(path)):
            if start == 0 or path[start - 1] in tables:
                column = path[start]
                if isinstance(column, str) and may_be_renamed(column):
                    return None
                _add(paths, path[start:])
    return paths


def _reads_unnamed_columns(node: Node) -> bool:
    renames_by_position = node.get("type") == "BASE_TABLE" and node["column_name_alias"]  # from orders t(a, b)
    return bool(renames_by_position) or node.get("type") in _READS_UNNAMED_COLUMNS or node.get("ref_type") == "NATURAL"


def _named_paths(tree: Node) -> Iterator[list[_Step]]:
    """Yield the longest path of each reference to a column. The path of ``a.*`` is ``["a"]``, and that of ``*`` is empty."""
    pending: list[Any] = [tree]
    while pending:
        node = pending.pop()
        if isinstance(node, list):
            pending += node
        elif isinstance(node, dict) and (path := _path_of(node)):
            yield path
        elif isinstance(node, dict):
            if node.get("class") == "STAR":
                yield [node["relation_name"].lower()] if node["relation_name"] else []
            elif receiver := method_receiver(node):
                yield [name.lower() for name in receiver]
            yield from ([name.lower()] for name in node.get("using_columns", ()))
            pending += node.values()


def _path_of(expression: Node) -> list[_Step]:
    """Return the path that an expression such as ``a.b``, ``a['b']`` or ``a[1].b`` consists of. It is empty for any other."""
    if expression.get("class") == "COLUMN_REF":
        return [name.lower() for name in expression["column_names"]]
    if expression.get("class") not in ("OPERATOR", "FUNCTION") or method_receiver(expression):
        return []
    operation = str(expression.get("function_name", expression["type"])).lower()
    if operation not in _EXTRACTS or len(arguments := arguments_of(expression)) != 2:
        return []

    parent, selector = arguments
    path = _path_of(parent)
    text = text_of_constant(selector)
    if path and _PLAIN_NAME.fullmatch(text):
        return [*path, text.lower()]
    if path and operation == "array_extract" and text.isdigit():
        return [*path, _ANY_ITEM]
    return []


def _add(paths: Paths, path: Sequence[_Step]) -> None:
    """Add a path to a tree, unless the tree keeps one of its ancestors whole."""
    *ancestors, last = path
    for step in ancestors:
        children = paths.setdefault(step, {})
        if children is None:
            return
        paths = children
    paths[last] = None
