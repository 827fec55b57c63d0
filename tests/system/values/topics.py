"""Fills a topic with every value of a format, changes its schema or setting, and writes the values again."""

import base64
import json
import struct
from dataclasses import dataclass, field

from ayder.client import Invalid
from tests.system.values.comparison import Unreadable, camel_case, parse_json
from tests.system.values.field_types import records_of
from tests.system.values.writers import Layout, writer_for

FORMATS = {
    "json": ("json", "json", "none"),
    **{
        f"{language}_{encoding}{suffix}": (language, encoding, framing)
        for language in ("avro", "proto")
        for encoding in ("binary", "json")
        for suffix, framing in (("", "none"), ("_framed", "confluent"))
    },
}
"""The schema language, encoding and framing of each format. Plain JSON has no schema."""

NEW_VERSIONS = {
    "field_added": Layout(has_added_field=True),
    "incompatible": Layout(has_added_field=True, has_required_field=True),
    "field_removed": Layout(has_removed_field=True),
    "reordered": Layout(is_reversed=True),
    "renamed": Layout(is_renamed=True),
    "widened": Layout(definition="widened"),
    "retyped": Layout(definition="retyped"),
}
CHANGES = (
    "unchanged",
    *NEW_VERSIONS,
    "version_moved",
    "encoding_switched",
    "framing_switched",
    "first_schema",
    "other_schema",
    "other_language",
    "schema_removed",
)
JSON_CHANGES = ("unchanged", "other_language")
_OTHER_LANGUAGE = {
    "avro": '{"type":"record","name":"Other","fields":[{"name":"id","type":"long"},{"name":"note","type":"string"}]}',
    "proto": 'syntax = "proto3"; message Other { int64 id = 1; string note = 2; }',
}


@dataclass(frozen=True)
class Probe:
    """One value in one record."""

    number: int
    """The record's field ``id``."""
    type: str
    value: str
    age: str
    """``old`` if it was written before the change, and otherwise ``new``."""
    field: str
    expected: object
    plain_record: dict | None
    """The whole record as plain JSON, if it is stored as JSON without framing."""

    @property
    def as_plain_json(self):
        """The value for a reader that has no schema."""
        names = (self.field, f"{self.field}_new")
        spellings = [*names, *map(camel_case, names)]
        return next((self.plain_record[name] for name in spellings if name in self.plain_record), None)


@dataclass
class Topic:
    client: object
    url: str
    name: str
    format: str
    change: str
    probes: list[Probe] = field(default_factory=list)
    stored: list[int] = field(default_factory=list)
    """The number of the record at each offset."""
    rejected: dict[int, str] = field(default_factory=dict)
    """Why the topic did not accept a record, by its number."""
    warnings: list[str] = field(default_factory=list)
    """From registering schemas, changing the setting and producing."""
    setting: dict | None = None

    def __post_init__(self):
        self.language, self._encoding, self._framing = FORMATS[self.format]
        self._layout = Layout()
        self._schema_id = 0

    @property
    def has_had_schema(self):
        return self.language != "json" or self.setting is not None

    @property
    def is_read_as_plain_json(self):
        """Whether the records were written as JSON with a schema that the topic no longer has."""
        return self.setting is None and self.probes[0].plain_record is not None

    def request(self, method, path, body=b""):
        response = self.client.api(method, path, body).json()
        self.warnings += response.get("warnings") or []
        self.warnings += filter(None, [response.get("warning")])
        return response

    def create(self):
        """Create the topic, and write the old records."""
        self.request("POST", "/broker/topics", {"name": self.name, "partitions": 1})
        if self.language != "json":
            self._register(self.name, Layout())
            if self.change == "version_moved":
                self._set_schema(self.name, version=1)
                self._register(self.name, NEW_VERSIONS["reordered"], is_used=False)
            elif self.change != "first_schema":
                self._set_schema(self.name)
        self._produce("old")

    def make_change(self):
        """Make the change, and write new records if the values fit the result."""
        match self.change:
            case "unchanged":
                return
            case "retyped":
                self._register(self.name, NEW_VERSIONS["retyped"])
                return
            case "schema_removed":
                self.request("DELETE", f"/broker/topics/{self.name}/schema")
                self.setting = None
                return
            case "other_language":
                language = "proto" if self.language == "avro" else "avro"
                self.request("PUT", f"/schemas/{self.name}_other", {"type": language, "schema": _OTHER_LANGUAGE[language]})
                self._encoding = "binary"
                self._set_schema(f"{self.name}_other")
                return
            case "other_schema":
                self._register(f"{self.name}_other", Layout(is_reversed=True, is_renumbered=True))
                self._set_schema(f"{self.name}_other")
            case "version_moved":
                self._register(self.name, NEW_VERSIONS["reordered"])
                self._set_schema(self.name, version=2)
            case "encoding_switched":
                self._encoding = "json" if self._encoding == "binary" else "binary"
                self._set_schema(self.name)
            case "framing_switched":
                self._framing = "none" if self._framing == "confluent" else "confluent"
                self._set_schema(self.name)
            case "first_schema":
                self._set_schema(self.name)
            case _:
                self._register(self.name, NEW_VERSIONS[self.change])
        self._produce("new")

    def _register(self, name, layout, *, is_used=True):
        body = {"type": self.language, "schema": writer_for(self.language, layout).text}
        is_retyped = layout is NEW_VERSIONS["retyped"] and (self.language == "proto" or self._encoding != "binary")
        if layout.has_required_field or is_retyped or (self.language == "proto" and layout.is_renamed):
            body["compatibility"] = "none"
        is_followed = self.format == "avro_binary" and self.setting is not None and "version" not in self.setting
        if is_followed:  # or a version that old bytes also fit would be rejected
            self.request("PUT", f"/broker/topics/{self.name}/schema", self.setting | {"version": 1})
        schema_id = self.request("PUT", f"/schemas/{name}", body)["id"]
        if is_followed:
            self.request("PUT", f"/broker/topics/{self.name}/schema", self.setting)
        if is_used:
            self._layout = layout
            self._schema_id = schema_id

    def _set_schema(self, name, **more):
        self.setting = {"name": name, "encoding": self._encoding, "framing": self._framing, **more}
        if (self.language, self._encoding) == ("avro", "json"):  # the writers follow the specification
            self.setting["encoding"] = "avro-json"
        self.request("PUT", f"/broker/topics/{self.name}/schema", self.setting)

    def _produce(self, age):
        writer = writer_for(self.language, self._layout)
        header = b""
        if self._framing == "confluent":
            header = struct.pack(">BI", 0, self._schema_id) + writer.message_indexes

        lines = {}
        first_number = max((probe.number for probe in self.probes), default=0) + 1  # Protobuf would omit an id of 0
        for number, value_names in enumerate(records_of(writer.types), start=first_number):
            written = writer.write(number, value_names)
            is_unreadable = any(isinstance(value, Unreadable) for value in written.expected.values())
            if is_unreadable and self.setting is None and self.format == "avro_json":
                continue  # the topic would store it, and rightly read it as plain JSON
            value = header + (written.binary if self._encoding == "binary" else written.json)
            lines[number] = json.dumps({"key": str(number), "value_b64": base64.b64encode(value).decode()})
            is_plain = (self._encoding, self._framing) == ("json", "none") and self.language != "json"
            plain = parse_json(value) if is_plain else None
            for kind in writer.types:
                if kind.name in value_names:
                    expected = written.expected[self._layout.name_of(kind)]
                    self.probes.append(Probe(number, kind.name, value_names[kind.name], age, kind.field, expected, plain))

        while lines:
            try:
                self.request("POST", f"/broker/topics/{self.name}/produce-ndjson?format=records", "\n".join(lines.values()))
            except Invalid as error:
                number = list(lines)[error.details["record"]]
                self.rejected[number] = str(error)
                del lines[number]
            else:
                self.stored += lines
                return
