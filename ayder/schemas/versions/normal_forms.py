"""Schema digests that ignore insignificant differences: white space, comments and key order.

With these, the registry recognises a schema that it already has, even if the text has been reformatted.

In Avro, ``doc`` attributes count as comments, and a full name may be split into name and namespace. For Protobuf the compiled
schema is hashed, which has no comments or white space. Every other difference is significant, even if only some clients use
it.
"""

from __future__ import annotations

import hashlib
from typing import Any, Final

import msgspec

from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.protobuf.descriptors import own_file_of
from ayder.schemas.versions.subjects import SchemaContent

_encode: Final = msgspec.json.Encoder(order="sorted").encode


def normal_digest(content: SchemaContent) -> bytes:
    """Return a 16-byte digest that is the same for equivalent schemas. The schema must be valid."""
    if content.type == "avro":
        schema = checked_schema(content.text)  # parses the text, and turns every name into a full name
        form = _encode(_without_doc(schema))
    else:
        form = own_file_of(content.compiled).SerializeToString(deterministic=True)
    return hashlib.blake2b(msgspec.msgpack.encode((content.type, form, content.message)), digest_size=16).digest()


def _without_doc(schema: Any) -> Any:
    """Return an Avro type without the ``doc`` attributes of its definitions and fields. Defaults are unchanged."""
    if isinstance(schema, list):  # a union
        return [_without_doc(branch) for branch in schema]
    if not isinstance(schema, dict):  # the name of a type
        return schema
    stripped = {name: value for name, value in schema.items() if name != "doc"}
    for part in ("type", "items", "values"):
        if part in stripped:
            stripped[part] = _without_doc(stripped[part])
    if isinstance(stripped.get("fields"), list):
        stripped["fields"] = [_without_doc(field) for field in stripped["fields"]]
    return stripped
