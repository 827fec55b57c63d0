"""Decodes binary or canonical JSON Protobuf payloads to plain (JSON-like) values.

Decoding has two steps. Google's library parses the payload into a message, and a *converter* (``values.py``) turns that into
dicts, lists and scalars::

    codec = ProtobufCodec(compiled)    # message Order { int64 user_id = 1; }
    codec.decode(bytes([8, 42]))       # {"userId": 42}

The codec's own schema is the *reader's*, and the one that a payload was encoded with is the *writer's*. A *framed* payload starts
with a Confluent header, whose *message indexes* locate a message type in the writer's schema. The payload is decoded with the
reader's message type of the same name. See "ProtoJSON Format" and ``schemas/confluent.py``.

Payloads are untrusted, and the library spends time and memory on every field of a message's type, whether it is set or not. So
the more fields a schema's messages have, the smaller the payloads that are accepted, or decoded *inline* on the event loop.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import attrs
import msgspec
from google.protobuf import descriptor, json_format, message

from ayder.formats.json_depth import TOO_DEEP, nests_too_deeply
from ayder.schemas.confluent import split_message_indexes, without_same_header
from ayder.schemas.decoding import STRICT, Encoding, Framing, Paths, ReadOptions, leading_payloads
from ayder.schemas.errors import LARGE_PAYLOAD_BYTES, OverLimit, SchemaRefused, Undecodable, describe_binary_error, json_of
from ayder.schemas.protobuf.columns import ColumnConverter, ColumnPlanner, Unsuitable
from ayder.schemas.protobuf.descriptors import (
    files_of,
    message_called,
    message_classes,
    message_name_at,
    own_file_of,
    pool_of,
    widest,
)
from ayder.schemas.protobuf.exact_integers import exact_json, may_be_rounded
from ayder.schemas.protobuf.field_aliases import FieldAliases
from ayder.schemas.protobuf.new_values import check_message
from ayder.schemas.protobuf.values import BASE_MAX_DEFAULTS, Converter, PlainMessages

_MAX_JSON_MESSAGES: Final = 101
"""Maximum message nesting in JSON, including the top level. Matches the library's limit for the binary encoding."""

# Limits for binary payloads. ``_PayloadLimits`` has an example.
_MAX_PARSED_BYTES: Final = 64 << 20
"""Maximum memory that the library may allocate for one payload."""
_FIELD_BYTES: Final = 8
"""The memory that the library allocates for each field of a message."""
_INLINE_SHARE: Final = 32
"""The largest accepted payload is this many times the size of the largest that may be decoded inline."""
_MAX_BATCH_BYTES: Final = 16 << 10
"""Maximum size of the payloads to decode in one call."""

# Limits for JSON payloads.
_SMALL_JSON_BYTES: Final = 10_000
"""Payloads up to this size are accepted without counting their values."""
_MAX_JSON_VALUES: Final = 5_000
"""Number of values that a payload of any size may have."""
_JSON_VALUE_BYTES: Final = LARGE_PAYLOAD_BYTES // _MAX_JSON_VALUES
"""A payload with more values must have this many bytes for each."""
_MAX_JSON_FIELDS: Final = 2_000_000
"""Maximum number of fields that the library may have to visit for such a payload."""
_MAX_INLINE_FIELDS: Final = 50_000
"""Maximum number of fields that it may have to visit inline. Beyond that, the payload is decoded in a thread."""

_MAX_FLOAT: Final = 3.4028235e38
_MAX_FLOAT_DIGITS: Final = b"3.4028235"
LIBRARY_ERRORS: Final = (
    message.DecodeError, json_format.Error, RecursionError, ValueError, TypeError, LookupError, AttributeError, ArithmeticError,
)  # fmt: skip
"""Exceptions that the library raises for invalid payloads. They have no common base class."""
_JSON_PATH: Final = re.compile(r' at "?([A-Za-z_]\w*(?:[.\[][\w\].\[]*[\w\]])?)"?\.*$')
"""Matches the path at the end of the library's JSON error messages."""
_JSON_FIELD: Final = re.compile(r"Failed to parse (\w+) field: ")
"""Matches the field prefixes in the library's JSON error messages, one for each level of nesting."""
_NOT_A_STRING: Final = re.compile(r"expected string or bytes-like object, got '(\w+)'")
"""Matches the error of a regular expression that the library applies to the value of a string field."""
_JSON_KINDS: Final = {"bool": "a boolean", "dict": "an object", "list": "an array", "int": "a number", "float": "a number"}


class PartialMessage(dict[str, Any]):
    """A decoded message whose payload has, at some depth, fields that the schema lacks."""


class _PayloadLimits:
    """The limits for one schema. They assume the worst case, in which every message of a payload has ``max_fields`` fields.

    If that is 100, a binary payload may have 168 kB, and is decoded inline up to 5 kB. A JSON payload may have 5,000 to 20,000
    values, depending on its size, and is decoded inline up to 500 objects.
    """

    def __init__(self, max_fields: int) -> None:
        # Every two bytes of a payload can be an empty message, for which the library allocates all fields.
        memory_per_message = _FIELD_BYTES * max_fields
        self.binary_bytes = 2 * _MAX_PARSED_BYTES // memory_per_message
        self.inline_binary_bytes = self.binary_bytes // _INLINE_SHARE
        self.batch_bytes = min(_MAX_BATCH_BYTES, self.inline_binary_bytes)
        self.batched_payload_bytes = 2 * (BASE_MAX_DEFAULTS // max_fields - 1)
        """A payload of at most this size, in a batch, cannot exceed any limit on its values or defaults."""
        self.inline_json_objects = _MAX_INLINE_FIELDS // max_fields
        self._max_fields = max_fields

    def json_values(self, payload_bytes: int) -> int:
        """Return how many values a JSON payload of this size may have."""
        allowed_by_size = payload_bytes // _JSON_VALUE_BYTES
        allowed_by_schema = _MAX_JSON_FIELDS // self._max_fields
        return max(_MAX_JSON_VALUES, min(allowed_by_size, allowed_by_schema))


class ProtobufCodec:
    """Decodes payloads of one schema. ``decode`` is synchronous, and its result does not depend on earlier calls."""

    def __init__(
        self,
        descriptor_set: bytes,
        *,
        message_name: str | None = None,
        encoding: Encoding = "binary",
        apply_defaults: bool = False,
        field_aliases: Mapping[str, str | Sequence[str]] | None = None,
        framing: Framing = "none",
        writer_descriptor_set: bytes | None = None,
        options: ReadOptions = STRICT,
    ) -> None:
        """Build a codec, or raise ``SchemaRefused``.

        ``descriptor_set`` is a serialized ``FileDescriptorSet`` whose last file is the schema itself. ``message_name`` is a
        full or short name. It is optional if the file has one message, or if payloads have a Confluent header, which then
        selects the message (from ``writer_descriptor_set``, if given). ``field_aliases.py`` describes ``field_aliases``.
        """
        files = files_of(descriptor_set)
        own_file = files[-1]
        self._pool = pool_of(files)
        self._file = self._pool.FindFileByName(own_file.name)
        self._writer_file = own_file if writer_descriptor_set is None else own_file_of(writer_descriptor_set)
        self._limits = _PayloadLimits(max_fields=widest(own_file.message_type))

        self._framed = framing == "confluent"
        self._json = encoding != "binary"
        self._ignore_unknown_fields = options.unknown_fields
        self._is_new_value = options.is_new_value
        self._marks_unknown_fields = options.marks_unknown_fields and not self._json
        """Whether to return a ``PartialMessage`` if a payload has fields that the schema lacks."""

        self._header_selects_type = self._framed and message_name is None
        if self._header_selects_type and self._file.message_types_by_name:
            payload_types = list(self._file.message_types_by_name.values())
        else:  # this also rejects a schema without messages
            payload_types = [self._message_type_named(message_name)]
        self._classes = message_classes(self._file)
        self._class = self._classes[payload_types[0].full_name]
        """The message class for payloads whose header does not select one."""
        self._class_by_indexes: dict[tuple[int, ...], type[message.Message]] = {}
        """The message class for each list of message indexes that has occurred."""
        self._classes_as_written: dict[str, type[message.Message]] = {}
        """The classes that parse JSON whose fields had other names when it was written."""
        if options.written_names and self._json:
            written = files_of(options.written_names)
            self._classes_as_written = message_classes(pool_of(written).FindFileByName(written[-1].name))

        self._aliases = FieldAliases(field_aliases or {})
        # ``needs_default`` names the fields to fill in when proto3 omits them. It may use an alias, so add the real name too.
        real_names = [name for name, alias in self._aliases.new_names.items() if alias in options.needs_default]
        options = attrs.evolve(options, needs_default=options.needs_default.union(real_names))
        self._plain = PlainMessages(self._pool, options, apply_defaults=apply_defaults)
        self._top_level_converters: dict[str, Converter] = {}
        """The converters for whole payloads, which also apply the aliases, keyed by full message name."""
        self._column_converters: dict[tuple[type[message.Message], Paths], ColumnConverter | None] = {}
        self._aliases.check(payload_types)
        for message_type in payload_types:
            self._top_level_converters[message_type.full_name] = self._aliases.converter(message_type, self._plain)

    def decode(self, payload: bytes) -> Any:
        """Decode a payload to plain values, or raise ``Undecodable``."""
        message_class = self._class
        if self._framed:
            payload, message_class = self._unframed(payload)
        value = message_class()
        self._plain.begin_payload(len(payload))  # the converters limit how many values one payload may produce
        try:
            if self._classes_as_written:
                as_written = self._classes_as_written[value.DESCRIPTOR.full_name]()
                self._parse_json(payload, as_written)
                value.ParseFromString(as_written.SerializePartialToString())
            elif self._json:
                self._parse_json(payload, value)
            elif len(payload) > self._limits.binary_bytes:
                raise OverLimit(
                    f"the value has {len(payload)} bytes, but at most {self._limits.binary_bytes} can be parsed with "
                    "messages that have this many fields"
                )
            else:
                value.ParseFromString(payload)
            convert = self._top_level_converters[value.DESCRIPTOR.full_name]
            plain = convert(value)
            if self._marks_unknown_fields and _has_unknown_fields(value, payload):
                return PartialMessage(plain)
            return plain
        except LIBRARY_ERRORS as error:
            if self._json:
                raise Undecodable(_describe_json_error(error)) from error
            raise Undecodable(describe_binary_error(payload, error, is_framed=self._framed)) from error

    def decode_leading(self, payloads: Sequence[bytes], paths: Paths) -> list[Any] | None:
        """Decode at least the fields at ``paths`` of the first payloads. Return ``None`` if each must be decoded by itself."""
        if self._json or self._aliases.new_names:
            return None
        message_class = self._class
        payloads = leading_payloads(payloads, self._limits.batch_bytes, overhead_bytes=1)
        if not payloads or max(map(len, payloads)) > self._limits.batched_payload_bytes:
            return None
        try:
            if self._framed:
                first_payload, message_class = self._unframed(payloads[0])
                payloads = without_same_header(payloads, first_payload)
            convert = self._column_converter(message_class, paths)
            return None if convert is None else convert(list(map(message_class.FromString, payloads)))
        except (Undecodable, *LIBRARY_ERRORS):  # ``decode`` describes the error
            return None

    def _column_converter(self, message_class: type[message.Message], paths: Paths) -> ColumnConverter | None:
        key = (message_class, paths)
        if key not in self._column_converters:
            try:
                self._column_converters[key] = ColumnPlanner(self._plain).converter(message_class.DESCRIPTOR, paths)
            except Unsuitable:
                self._column_converters[key] = None
        return self._column_converters[key]

    def to_binary(self, payload: bytes) -> bytes:
        """Convert a JSON payload without a Confluent header to the binary encoding, or raise ``Undecodable``."""
        value = self._class()
        try:
            self._parse_json(payload, value)
            return value.SerializePartialToString(deterministic=True)
        except LIBRARY_ERRORS as error:
            raise Undecodable(_describe_json_error(error)) from error

    def message_indexes(self) -> list[int]:
        """Return the position of the codec's message in its file, as a Confluent header gives it."""
        message_type: Any = self._class.DESCRIPTOR
        indexes: list[int] = []
        while message_type is not None:
            parent = message_type.containing_type
            siblings = self._file.message_types_by_name if parent is None else parent.nested_types_by_name
            indexes.insert(0, list(siblings).index(message_type.name))
            message_type = parent
        return indexes

    def is_slow(self, payload: bytes) -> bool:
        """Return whether decoding this payload may block the event loop for too long."""
        if len(payload) > LARGE_PAYLOAD_BYTES:
            return True
        if self._json:
            return payload.count(b"{") > self._limits.inline_json_objects
        # A payload above the maximum is not slow, because it is rejected without being parsed.
        return self._limits.inline_binary_bytes < len(payload) <= self._limits.binary_bytes

    def _parse_json(self, payload: bytes, value: message.Message) -> None:
        """Check a JSON payload against the limits, and parse it into the empty message ``value``."""
        if not payload.lstrip().startswith(b"{"):
            raise Undecodable("a Protobuf message must be a JSON object")
        if nests_too_deeply(payload):
            raise OverLimit(TOO_DEEP)
        if len(payload) > _SMALL_JSON_BYTES:
            max_values = self._limits.json_values(len(payload))
            if _count_values(json_of(payload)) > max_values:
                raise OverLimit(f"the payload has more than {max_values} values")

        if self._aliases.spellings:
            fields = json.loads(payload, parse_float=msgspec.Raw, parse_constant=msgspec.Raw)  # keeps their digits
            self._aliases.respell(fields, value.DESCRIPTOR)
            payload = msgspec.json.encode(fields)

        try:
            self._parse_with_library(payload, value)
        except json_format.ParseError:
            if _MAX_FLOAT_DIGITS not in payload:
                raise
            # The library rejects its own spelling of the largest ``float``, unless that is in quotes. Add them and try again.
            value.Clear()
            fields = json.loads(payload, parse_float=_quote_max_float, parse_constant=msgspec.Raw)
            self._parse_with_library(msgspec.json.encode(fields), value)
        if self._is_new_value:
            check_message(value.DESCRIPTOR, json.loads(payload))

    def _parse_with_library(self, payload: bytes, value: message.Message) -> None:
        pool: Any = value.DESCRIPTOR.file.pool
        if may_be_rounded(payload):
            json_format.ParseDict(exact_json(payload), value, self._ignore_unknown_fields, pool, _MAX_JSON_MESSAGES)
        else:
            json_format.Parse(payload, value, self._ignore_unknown_fields, pool, _MAX_JSON_MESSAGES)

    def _message_type_named(self, name: str | None) -> descriptor.Descriptor:
        """Return the named message type, or the schema's only one if ``name`` is ``None``. May raise ``SchemaRefused``."""
        messages = self._file.message_types_by_name
        if name is None:
            if len(messages) != 1:
                raise SchemaRefused(f"the schema has {len(messages)} messages; set 'message' to choose one", "message")
            return next(iter(messages.values()))
        message_type = message_called(self._file, name)
        if message_type is None:
            raise SchemaRefused(f"the schema has no message {name!r}", "message")
        return message_type

    def _unframed(self, payload: bytes) -> tuple[bytes, type[message.Message]]:
        """Strip the header and return the payload and its message class. A message named in the request overrides the indexes."""
        indexes, payload = split_message_indexes(payload)
        if not self._header_selects_type:
            return payload, self._class
        message_class = self._class_by_indexes.get(indexes)
        if message_class is None:
            message_class = self._classes[self._message_at(indexes).full_name]
            self._class_by_indexes[indexes] = message_class
        return payload, message_class

    def _message_at(self, indexes: tuple[int, ...]) -> descriptor.Descriptor:
        """Return the message type named like the one at this position in the writer's schema, or raise ``Undecodable``."""
        package, name = message_name_at(self._writer_file, indexes)
        full_name = f"{package}.{name}" if package else name
        message_type = message_called(self._file, full_name) or message_called(self._file, name)
        if message_type is None:
            raise Undecodable(f"the value has message type {full_name!r}, which the schema does not define")
        if message_type.full_name not in self._top_level_converters:  # a nested type gets its converter on first use
            try:
                self._top_level_converters[message_type.full_name] = self._aliases.converter(message_type, self._plain)
            except SchemaRefused as error:
                raise Undecodable(str(error)) from None
        return message_type


def _describe_json_error(error: Exception) -> str:
    """Return the library's message, with Python's names of types replaced by JSON's."""

    def in_json_terms(match: re.Match[str]) -> str:
        python_type = match[1]
        return f"expected a string, got {_JSON_KINDS.get(python_type, python_type)}"

    return _NOT_A_STRING.sub(in_json_terms, str(error))


def _quote_max_float(text: str) -> msgspec.Raw | str:
    """Keep a JSON fraction as it is, but turn the largest ``float`` into a string."""
    return text if abs(float(text)) == _MAX_FLOAT else msgspec.Raw(text)


def _has_unknown_fields(value: message.Message, payload: bytes) -> bool:
    """Return whether the message that was parsed from ``payload`` has unknown fields. This modifies ``value``."""
    value.DiscardUnknownFields()
    known = value.SerializePartialToString()
    if known == payload:
        return False
    # The payload may only have another order or another encoding of the same fields. To rule that out, let the library encode
    # it again, this time with any unknown fields.
    value.ParseFromString(payload)
    return len(value.SerializePartialToString()) > len(known)


def _count_values(value: Any) -> int:
    """Count the values nested in a JSON value, at any depth."""
    count = 0
    containers = [value]
    while containers:
        container = containers.pop()
        inner = container.values() if isinstance(container, dict) else container
        count += len(inner)
        containers += [item for item in inner if isinstance(item, (dict, list))]
    return count


def with_path(error: Undecodable) -> Undecodable:
    """Return the error with the path extracted from the library's JSON error message, if that contains one.

    The library gives the location as a suffix (``... at Order.item.price``), as prefixes (``Failed to parse item field: Failed to
    parse price field: ...``), or both. Either becomes the path ``$.item.price``.
    """
    if error.path or not error.reason:
        return error
    text = error.reason.splitlines()[0]
    at_end = _JSON_PATH.search(text)
    fields = _JSON_FIELD.findall(text)
    if at_end is None and not fields:
        return error

    path = "$"
    if at_end is not None:
        path = re.sub(r"^[^.\[]*", "$", at_end[1])  # replaces the name of the message type
    if path == "$":  # the suffix names no field
        path = ".".join(("$", *fields))
    reason = _JSON_FIELD.sub("", text).strip().rstrip(".")
    return Undecodable(reason, path)
