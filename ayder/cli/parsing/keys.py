"""Parses and formats KV keys on the command line: ``NAMESPACE/KEY``, where the key may contain arbitrary bytes."""

from __future__ import annotations

import os
from base64 import b64decode
from typing import Any

from ayder.cli.exit_codes import UsageError
from ayder.cli.requests import path_of


def split_key(text: str) -> tuple[str, str]:
    """Split ``NAMESPACE/KEY`` into the namespace and the key, which may be empty."""
    namespace, _, key = text.partition("/")
    if not namespace:
        raise UsageError(f"{text!r} has no namespace; expected NAMESPACE/KEY")
    return namespace, key


def key_path(text: str) -> str:
    namespace, key = split_key(text)
    if not key:
        raise UsageError(f"{text!r} has no key; expected NAMESPACE/KEY, such as app/theme")
    return path_of("kv", namespace, os.fsencode(key))


def key_text(namespace: str, item: dict[str, Any]) -> str:
    """Format the key of an item from an API response as ``NAMESPACE/KEY``."""
    return f"{namespace}/{item['key'] if 'key' in item else os.fsdecode(b64decode(item['key_b64']))}"
