"""The ``[auth]`` section of the settings. Only the SHA-256 of a token is kept."""

import re

import attrs

from ayder.config.declaration import not_empty, path_prefixes, setting
from ayder.config.misplaced_tokens import shown_scope

__all__ = ["SCOPE", "AuthConfig", "TokenConfig"]

SCOPE = re.compile(r"\*|admin|metrics|(produce|consume|kv)(:[A-Za-z0-9._:*-]+)?|schemas(:(read|write))?")
_SCOPES = "*, admin, metrics, produce:TOPIC, consume:TOPIC, kv:NAMESPACE, schemas:read, schemas:write"


def _scopes(values: tuple[str, ...]) -> str | None:
    wrong = [value for value in values if not SCOPE.fullmatch(value)]
    return f"invalid scope (expected {_SCOPES}): {', '.join(map(shown_scope, wrong))}" if wrong else None


def _sha256(value: str) -> str | None:
    return None if re.fullmatch(r"[0-9a-f]{64}", value) else "must be the 64 lower-case hex digits of the token's SHA-256"


def _limit(value: int | None) -> str | None:
    return None if value is None or value > 0 else "must be at least 1; omit it for no limit"


@attrs.frozen(kw_only=True)
class TokenConfig:
    """A bearer token's scopes and rate limits. The token itself is not stored."""

    name: str = setting(attrs.NOTHING, "name of the token in logs and metrics", check=not_empty)
    sha256: str = setting(attrs.NOTHING, "SHA-256 of the token, in hex", check=_sha256, shown=False)
    scopes: tuple[str, ...] = setting(
        ("*",), "scopes granted, such as `*`, `admin`, `metrics`, `produce:orders.*`, `consume:*` or `kv:app`", check=_scopes
    )
    requests_per_second: int | None = setting(None, "sustained request rate; omit for no limit", check=_limit)
    burst: int | None = setting(None, "maximum burst of requests; defaults to `requests_per_second`", check=_limit)
    daily: int | None = setting(None, "maximum requests per UTC day; omit for no limit", check=_limit)


def _unique_tokens(tokens: tuple[TokenConfig, ...]) -> str | None:
    if len({token.name for token in tokens}) < len(tokens):
        return "two tokens have the same name"
    return "two entries have the same sha256" if len({token.sha256 for token in tokens}) < len(tokens) else None


@attrs.frozen(kw_only=True)
class AuthConfig:
    """Authentication and rate limits.

    If no tokens are configured, `dev` or a generated token is added to `tokens` when the settings are loaded.
    """

    tokens: tuple[TokenConfig, ...] = setting(
        (), "accepted tokens, one table each, with name, sha256, scopes and limits", check=_unique_tokens
    )
    anonymous_scopes: tuple[str, ...] = setting(
        (), "scopes of requests that carry no token, such as `consume:news`; reloaded like tokens", check=_scopes
    )
    skip_prefixes: tuple[str, ...] = setting(
        (), "path prefixes that bypass authentication and have full access; prefer `anonymous_scopes`", check=path_prefixes
    )
    insecure_dev: bool = setting(False, "accept the token `dev`, with full access, from any address")
    rate_limits: bool = setting(True, "enforce the tokens' rate limits")
