"""The ``field_aliases`` option of a query, which gives other names to the top-level fields of a Protobuf message.

Each key is a field, by its ``.proto`` name (``user_id``) or its JSON name (``userId``). The value has one of two forms:

* ``{"user_id": "customer"}`` gives a *new name*: the decoded value has the field as ``customer``.
* ``{"user_id": ["uid", "user"]}`` gives *spellings*: a JSON payload may call the field ``uid`` or ``user``. The decoded value
  has it as ``user_id``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from google.protobuf.descriptor import Descriptor

from ayder.schemas.errors import SchemaRefused
from ayder.schemas.protobuf.values import Converter, PlainMessages


class FieldAliases:
    def __init__(self, aliases: Mapping[str, str | Sequence[str]]) -> None:
        self.new_names: dict[str, str] = {}
        """The name in the decoded value, for every key of ``aliases``."""
        self.spellings: dict[str, Sequence[str]] = {}
        for name, alias in aliases.items():
            if isinstance(alias, str):
                self.new_names[name] = alias
            else:
                self.new_names[name] = name  # the key chooses between ``user_id`` and ``userId``
                self.spellings[name] = alias

    def check(self, message_types: list[Descriptor]) -> None:
        """Raise ``SchemaRefused`` if none of the types has an aliased field, or a spelling is the name of another field."""
        known = {name for message_type in message_types for name in _json_names(message_type)}
        for name in self.new_names:
            if name not in known:
                type_names = " or ".join(message_type.full_name for message_type in message_types[:3])
                raise SchemaRefused(f"{type_names} has no field {name!r}", "field_aliases")
        for message_type in message_types:
            self._check_spellings(message_type)

    def _check_spellings(self, message_type: Descriptor) -> None:
        json_names = _json_names(message_type)
        for name, spellings in self.spellings.items():
            if name not in json_names:
                continue
            for spelling in spellings:
                if spelling in json_names and json_names[spelling] != json_names[name]:
                    raise SchemaRefused(
                        f"{spelling!r} cannot be an alias of {name!r}, because it is the name of another field", "field_aliases"
                    )

    def respell(self, payload: dict[str, Any], message_type: Any) -> None:
        """Replace the spellings in a parsed JSON payload with the fields' real names."""
        for name, spellings in self.spellings.items():
            field = message_type.fields_by_name.get(name) or message_type.fields_by_camelcase_name.get(name)
            if field is None:
                continue
            if field.name in payload or field.json_name in payload:  # a real name takes precedence
                continue
            for spelling in spellings:
                if spelling in payload:
                    payload[field.json_name] = payload.pop(spelling)
                    break

    def converter(self, message_type: Descriptor, plain: PlainMessages) -> Converter:
        """Return a function that converts a message to a dict, as ``plain`` does, and applies the new names.

        Raises ``SchemaRefused`` if two fields would have the same name.
        """
        if not self.new_names:
            return plain.of_type(message_type)

        json_names = _json_names(message_type)
        new_by_json_name = {json_names[name]: new_name for name, new_name in self.new_names.items() if name in json_names}
        _require_unique_names(message_type, new_by_json_name)

        # ``plain`` may output a field under its ``.proto`` name, its JSON name or both.
        renames = {}
        for field in message_type.fields:
            if field.json_name in new_by_json_name:
                for output_name in plain.names_of(field):
                    renames[output_name] = new_by_json_name[field.json_name]

        convert = plain.of_type(message_type)
        return lambda message: {renames.get(name, name): value for name, value in convert(message).items()}


def _require_unique_names(message_type: Descriptor, new_by_json_name: dict[str, str]) -> None:
    counts = Counter(new_by_json_name.get(field.json_name, field.json_name) for field in message_type.fields)
    for name, count in counts.items():
        if count > 1:
            raise SchemaRefused(
                f"{count} fields of {message_type.full_name} would be called {name!r}; names must be unique", "field_aliases"
            )


def _json_names(message_type: Descriptor) -> dict[str, str]:
    """Map both names of each field (``.proto`` and JSON) to its JSON name."""
    return {name: field.json_name for field in message_type.fields for name in (field.name, field.json_name)}
