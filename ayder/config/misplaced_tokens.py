"""Detects a token that was put in a name or scope field by accident, so that it is never printed.

The settings should contain only a token's SHA-256, but people mix up the fields, and names appear in logs and in the output
of ``ayder check-config``.
"""

import difflib
import hashlib
import re
from collections.abc import Iterable

HIDDEN = "(not shown: it looks like a token)"
ACTIONS = ("admin", "metrics", "produce", "consume", "read", "kv", "schemas")

_HEXADECIMAL = re.compile(r"[0-9A-Fa-f-]{32,}")
_MIN_RANDOM_CHARACTERS = 16
_RANDOM = re.compile(r"(?=.*[a-z])(?=.*[A-Z])(?=.*[0-9])[A-Za-z0-9+/=_-]+")


def token_hash(token: str) -> str:
    """Return the SHA-256 of a token in hex, as stored in ``TokenConfig.sha256``."""
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).hexdigest()


def is_secret(path: str) -> bool:
    """Return whether a setting may contain a secret, as ``auth``, ``sqs``, ``webhooks``, keys and plug-ins do."""
    return re.match(r"auth\b|sqs\b|webhooks\b|archive\.\w*key\b|\w+\.options\b", path) is not None


def shown_name(name: str, digests: Iterable[str]) -> str:
    """Return a token's name, or a placeholder if it looks like a token. ``digests`` has all configured token hashes."""
    is_token = bool({token_hash(name), token_hash(name + "\n")} & set(digests))  # `echo` appends a line feed.
    is_random = len(name) >= _MIN_RANDOM_CHARACTERS and _RANDOM.fullmatch(name) is not None
    return HIDDEN if is_token or is_random or _HEXADECIMAL.fullmatch(name) else name


def shown_scope(scope: str) -> str:
    """Return an invalid scope for an error message, or a placeholder if it does not resemble any valid scope."""
    return scope if difflib.get_close_matches(scope.partition(":")[0].lower(), ACTIONS, n=1) else HIDDEN
