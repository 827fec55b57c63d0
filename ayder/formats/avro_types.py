"""Inspects the text of an Avro schema, for code that cannot afford to import the codecs."""

from __future__ import annotations

import json


def has_bytes(schema_text: str) -> bool:
    """Return whether a valid schema has ``bytes`` or ``fixed``, as every decimal does. Avro JSON writes them in Latin-1."""
    types = [json.loads(schema_text)]
    for kind in types:  # the list grows
        if isinstance(kind, list):
            types += kind
        elif isinstance(kind, dict):
            types += [kind[part] for part in ("type", "fields", "items", "values") if part in kind]
        elif kind in ("bytes", "fixed"):
            return True
    return False
