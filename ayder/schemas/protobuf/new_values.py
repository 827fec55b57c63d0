"""Refuses the JSON that Google's parser accepts but changes.

The parser drops every character that is not Base64 from ``bytes``, takes ``1.5`` or ``true`` for the enum value 1, lets the
second name of a field overwrite the first, turns null into 0, false or an enum's first value, and rounds the integers in a
``Struct``. Only new values are checked, so that stored ones stay readable. The parser has accepted a value before it is checked
here. See Protocol Buffers, "ProtoJSON Format".
"""

from __future__ import annotations

import base64
import math
import re
from decimal import Decimal
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from ayder.schemas.errors import Undecodable
from ayder.schemas.protobuf.descriptors import WELL_KNOWN, is_map
from ayder.schemas.protobuf.values import AS_JSON, WRAPPERS
from ayder.schemas.single_precision import single

_NUMBER: Final = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?")
_KEY: Final = re.compile(r"0|-?[1-9][0-9]*|true|false")
_TEXT_FORMS: Final = {
    f"{WELL_KNOWN}Timestamp": (
        re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:[0-5]\d(\.\d{1,9})?(Z|[-+]([01]\d|2[0-3]):[0-5]\d)", re.ASCII),
        "2026-03-01T10:00:00Z",
    ),
    f"{WELL_KNOWN}Duration": (re.compile(r"-?[0-9]+(\.[0-9]{1,9})?s"), "1.5s"),
}
_NOT_FINITE: Final = ("NaN", "Infinity", "-Infinity")
_MAX_SHOWN_CHARACTERS: Final = 100


def check_message(message_type: Any, value: Any, path: str = "$") -> None:
    """Raise ``Undecodable`` if the parser has changed a part of this parsed JSON."""
    name = message_type.full_name
    if name in WRAPPERS:
        _check_item(message_type.fields_by_name["value"], value, path)
    elif name in _TEXT_FORMS:
        pattern, example = _TEXT_FORMS[name]
        if not (isinstance(value, str) and pattern.fullmatch(value)):
            raise Undecodable(f'expected a {message_type.name} such as "{example}", with at most 9 digits after the point', path)
    elif name == f"{WELL_KNOWN}Any" and value:
        packed_type = message_type.file.pool.FindMessageTypeByName(value["@type"].rpartition("/")[2])
        has_own_form = packed_type.full_name in WRAPPERS or packed_type.full_name in AS_JSON
        check_message(packed_type, value["value"] if has_own_form else value, path)
    elif name in AS_JSON:
        _check_json(value, path)
    else:
        _check_fields(message_type, value, path)


def _check_json(value: Any, path: str) -> None:
    if isinstance(value, dict):
        for key, item in value.items():
            _check_json(item, f"{path}.{key[:_MAX_SHOWN_CHARACTERS]}")
    elif isinstance(value, list):
        for index, item in enumerate(value):
            _check_json(item, f"{path}[{index}]")
    # JavaScript and Go write a large double as its shortest digits, followed by zeros.
    elif isinstance(value, int) and float(value) != value and Decimal(repr(float(value))) != value:
        raise Undecodable("a Struct stores numbers as doubles, which would round this integer; send it as a string", path)


def _check_fields(message_type: Any, value: Any, path: str) -> None:
    if not isinstance(value, dict):
        raise Undecodable("expected an object", path)
    fields = {field.json_name: field for field in message_type.fields}
    spellings: dict[int, str] = {}
    for name, content in value.items():
        field = fields.get(name) or message_type.fields_by_name.get(name)
        if field is None and name != "@type":
            field = _extension(message_type, name[1:-1])
        if field is None:
            continue
        if (other := spellings.setdefault(field.number, name)) != name:
            raise Undecodable(f"{other!r} and {name!r} are names of one field; give only one", path)
        if content is not None:
            _check_field(field, content, f"{path}.{name}")
        elif not field.has_presence and (zero := _zero_of(field)):
            raise Undecodable(f"null would be read as {zero}; give a value, or declare the field optional", f"{path}.{name}")


def _zero_of(field: Any) -> str:
    """Name the value that an unset field is read as. A text, a list and a map have none, as they stay empty."""
    if field.is_repeated or field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
        return ""
    if field.enum_type is None:
        return "0 or false"
    return "" if field.enum_type.full_name == f"{WELL_KNOWN}NullValue" else str(field.enum_type.values[0].name)


def _extension(message_type: Any, name: str) -> Any:
    return next((field for field in message_type.file.pool.FindAllExtensions(message_type) if field.full_name == name), None)


def _check_field(field: Any, value: Any, path: str) -> None:
    if is_map(field):
        key_field, item_field = field.message_type.fields
        for key, item in value.items():
            item_path = f"{path}.{key[:_MAX_SHOWN_CHARACTERS]}"
            if key_field.type != FieldDescriptor.TYPE_STRING and not _KEY.fullmatch(key):  # "01" would overwrite "1"
                raise Undecodable('the key must be a plain integer, such as "12"', item_path)
            _check_item(item_field, item, item_path)
    elif field.is_repeated:
        for index, item in enumerate(value):
            _check_item(field, item, f"{path}[{index}]")
    else:
        _check_item(field, value, path)


def _check_item(field: Any, value: Any, path: str) -> None:
    if field.message_type is not None:
        check_message(field.message_type, value, path)
    elif field.type == FieldDescriptor.TYPE_BYTES:
        if not _is_base64(value):
            raise Undecodable("bytes must be written in Base64", path)
    elif field.enum_type is not None:
        if value not in field.enum_type.values_by_name and not (_is_number(value) and Decimal(value) == int(value)):
            raise Undecodable("expected the name or the number of one of the enum's values", path)
    elif field.type not in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BOOL) and value not in _NOT_FINITE:
        if not _is_number(value):
            raise Undecodable("expected a number", path)
        if math.isinf(single(float(value)) if field.type == FieldDescriptor.TYPE_FLOAT else float(value)):
            raise Undecodable("the number is too large for its type", path)


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) or (isinstance(value, str) and _NUMBER.fullmatch(value) is not None)


def _is_base64(text: str) -> bool:
    """Return whether text is the Base64 of some bytes, in either alphabet, with or without padding."""
    standard = text.replace("-", "+").replace("_", "/")
    try:
        canonical = base64.b64encode(base64.b64decode(standard + "==")).decode()
    except ValueError:
        return False
    return standard in (canonical, canonical.rstrip("="))
