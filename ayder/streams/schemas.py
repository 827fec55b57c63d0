"""Re-exports ``ayder.schemas.errors`` for codec plug-ins that import it from here."""

from ayder.schemas.errors import (
    ALWAYS_READ_BYTES,
    MAX_DEPTH,
    MAX_NODES,
    MAX_SCHEMA_BYTES,
    SchemaRefused,
    Undecodable,
    check_json_complexity,
    json_of,
)

__all__ = [
    "ALWAYS_READ_BYTES",
    "MAX_DEPTH",
    "MAX_NODES",
    "MAX_SCHEMA_BYTES",
    "SchemaRefused",
    "Undecodable",
    "check_json_complexity",
    "json_of",
]
