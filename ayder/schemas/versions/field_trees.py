"""Describes the fields of a schema's decoded values in the same terms for Avro and Protobuf, so that versions can be compared.

A ``Tree`` describes a type by the JSON that its values decode to. Its *forms* are labels for the sorts of JSON that can occur,
and are only ever compared with each other. Lists and maps are not nodes of the tree, but *containers* around its values::

    Avro type                  forms                               containers   fields
    long                       "number"
    ["null", "int", "string"]  "number", "string"
    enum of A and B            ("symbol", "A"), ("symbol", "B")
    array of record {id}       "record"                            "list"       id

Trees answer two questions about reading a value with another version than it was written with: which written field does a
field take its value from (``source_of``), and does that value stay the same (``holds``)? ``table_fields.py`` asks them.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Final

import attrs
import msgspec

from ayder.schemas.avro.codec import plain_defaults
from ayder.schemas.avro.from_json import JsonReader
from ayder.schemas.avro.logical_types import logical_type
from ayder.schemas.avro.names import definitions, kind_of, resolved
from ayder.schemas.avro.resolution import Resolution
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.errors import MAX_DEPTH, MAX_NODES
from ayder.schemas.json_numbers import with_json_numbers
from ayder.schemas.protobuf.descriptors import WELL_KNOWN, is_map, root_message
from ayder.schemas.versions.subjects import SchemaContent

_AVRO_NUMBERS: Final = ("int", "long", "float", "double")
_encode: Final = msgspec.json.Encoder(decimal_format="number").encode


@attrs.frozen(eq=False)
class Tree:
    """The type of a schema's values, or of one field."""

    forms: frozenset[Hashable]
    """The kinds of JSON that its values can be, apart from null. Each symbol of an enum is a form."""
    fields: dict[str, Field] = attrs.Factory(dict)
    """The fields of its record or message, by name."""
    containers: tuple[str, ...] = ()
    """The lists and maps around those values, outermost first."""
    _by_identifier: dict[str | int, Field] = attrs.field(init=False)

    @_by_identifier.default
    def _index_fields(self) -> dict[str | int, Field]:
        # Only the first identifier counts here, because Avro ignores the aliases of the writer's fields.
        return {field.identifiers[0]: field for field in self.fields.values()}

    def holds(self, other: Tree) -> bool:
        """Return whether this type can represent every value of ``other`` as the same JSON. Nested fields are not compared."""
        if not other.forms:  # it has only nulls
            return True
        return self.containers == other.containers and self.forms.issuperset(other.forms)

    def source_of(self, field: Field) -> Field | None:
        """Return the field of this type that a reader's field takes its value from."""
        for identifier in field.identifiers:
            if identifier in self._by_identifier:
                return self._by_identifier[identifier]
        return None

    def inside(self, container: str) -> Tree:
        """Return the type of a ``"list"`` or ``"map"`` whose items have this type."""
        return Tree(self.forms, self.fields, (container, *self.containers))


@attrs.frozen(eq=False)
class Field:
    """A field of an Avro record or a Protobuf message."""

    name: str
    identifiers: tuple[str | int, ...]
    """The name and the aliases in Avro, or the number in Protobuf."""
    tree: Tree
    default: str | None
    """The field's value, as JSON text, if the writer's schema lacks it. ``None`` means that it has no default."""


def tree_of(content: SchemaContent) -> Tree:
    """Return the type of the values of a registered schema. May raise ``SchemaRefused``."""
    if content.type == "avro":
        schema = checked_schema(content.text)
        return _AvroWalk(content, schema).tree(schema)

    root = root_message(content.compiled, content.message)
    walk = _ProtobufWalk(content)
    if root is None:  # each value may be a different message
        return walk.opaque
    return walk.message(root, enclosing=())


def _leaf(*forms: Hashable) -> Tree:
    return Tree(frozenset(forms))


def _record(fields: list[Field]) -> Tree:
    return Tree(frozenset(["record"]), {field.name: field for field in fields})


class _Walk:
    """The base of the two classes that build trees.

    They replace each reference to a named type with its definition. That can grow exponentially, so the fields are limited.
    """

    def __init__(self, content: SchemaContent) -> None:
        self.opaque = _leaf(content.digest)
        """The tree for a type that cannot be described. Its form is the schema's hash, so it matches no other version."""
        self._fields_left = MAX_NODES

    def _reserve_fields(self, fields: int) -> bool:
        """Count this many fields towards the limit, and return whether they fit."""
        self._fields_left -= fields
        return self._fields_left >= 0


class _AvroWalk(_Walk):
    def __init__(self, content: SchemaContent, schema: Any) -> None:
        super().__init__(content)
        self._named_types = definitions(schema)

        # Get the defaults from the codec, by reading the schema with itself, so that they are exactly what a decoded value has.
        resolution = Resolution(reader=schema, writer=schema, defaults={})
        self._defaults = plain_defaults(resolution, JsonReader(schema, resolution.tag, apply_defaults=True))
        """The default of each field that has one, by the ``id`` of the field's definition."""

    def tree(self, schema: Any) -> Tree:
        schema = resolved(schema, self._named_types)
        kind = kind_of(schema)
        match kind:
            case "null":
                return _leaf()
            case "union":
                return self._union([self.tree(branch) for branch in schema])
            case "record":
                if not self._reserve_fields(len(schema["fields"])):
                    return self.opaque
                return _record([self._field(field) for field in schema["fields"]])
            case "array":
                return self.tree(schema["items"]).inside("list")
            case "map":
                return self.tree(schema["values"]).inside("map")
            case "enum":
                return _leaf(*[("symbol", symbol) for symbol in schema["symbols"]])
        if logical := logical_type(schema):
            return _leaf(str(logical))
        return _leaf("number" if kind in _AVRO_NUMBERS else kind)

    def _union(self, branches: list[Tree]) -> Tree:
        structured = [branch for branch in branches if branch.fields or branch.containers]
        if len(structured) > 1:
            # JSON does not show which branch a value has, so their fields cannot be matched one by one. Each whole branch
            # becomes a form instead, which matches only a branch with the same layout.
            return _leaf(*[_layout(branch) for branch in branches])

        # Otherwise the union has the forms of all its branches, and the structure of the only one that has any.
        forms = frozenset(form for branch in branches for form in branch.forms)
        if structured:
            return Tree(forms, structured[0].fields, structured[0].containers)
        return Tree(forms)

    def _field(self, field: dict[str, Any]) -> Field:
        default = None
        if id(field) in self._defaults:
            default = _encode(with_json_numbers(self._defaults[id(field)])).decode()
        identifiers = (field["name"], *field.get("aliases", ()))
        return Field(field["name"], identifiers, self.tree(field["type"]), default)


def _layout(tree: Tree) -> Hashable:
    """Return a value that is equal for two types whose values are the same JSON."""
    field_layouts = frozenset((name, _layout(field.tree)) for name, field in tree.fields.items())
    return tree.forms, tree.containers, field_layouts


class _ProtobufWalk(_Walk):
    def message(self, message_type: Any, enclosing: tuple[str, ...]) -> Tree:
        """Describe a message type. ``enclosing`` has the names of the messages through which it was reached."""
        name = message_type.full_name
        if name.startswith(WELL_KNOWN):  # such as Timestamp, which is the same in every version
            return _leaf(name)
        is_recursive = name in enclosing
        if is_recursive or len(enclosing) >= MAX_DEPTH:
            return self.opaque
        if not self._reserve_fields(len(message_type.fields)):
            return self.opaque

        fields = []
        for field in message_type.fields:
            tree = self._tree(field, (*enclosing, name))
            fields.append(Field(field.name, identifiers=(field.number,), tree=tree, default=_default(field)))
        return _record(fields)

    def _tree(self, field: Any, enclosing: tuple[str, ...]) -> Tree:
        if is_map(field):
            return self._tree(field.message_type.fields_by_name["value"], enclosing).inside("map")
        if field.message_type is not None:
            item = self.message(field.message_type, enclosing)
        elif field.enum_type is not None:
            item = _leaf(*[(value.number, value.name) for value in field.enum_type.values])
        elif field.type in (field.TYPE_BOOL, field.TYPE_STRING, field.TYPE_BYTES):
            item = _leaf(field.type)
        else:
            item = _leaf("number")
        return item.inside("list") if field.is_repeated else item


def _default(field: Any) -> str | None:
    """Return the JSON of a Protobuf field that a message omits, or ``None`` if it is then absent."""
    if field.has_presence:
        return None
    if field.is_repeated:
        return "{}" if is_map(field) else "[]"
    if field.enum_type is not None:
        return _encode(field.enum_type.values_by_number[field.default_value].name).decode()
    return _encode(field.default_value).decode()
