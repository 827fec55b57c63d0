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
    return f"not a scope ({_SCOPES}): {', '.join(map(shown_scope, wrong))}" if wrong else None


def _sha256(value: str) -> str | None:
    return None if re.fullmatch(r"[0-9a-f]{64}", value) else "must be the 64 lower-case hex digits of the token's SHA-256"


def _limit(value: int | None) -> str | None:
    return None if value is None or value > 0 else "must be at least 1; leave it out for no limit"


@attrs.frozen(kw_only=True)
class TokenConfig:
    """One bearer token: what it may do, and how often. The token itself is not kept."""

    name: str = setting(attrs.NOTHING, "its name in logs and metrics", check=not_empty)
    sha256: str = setting(attrs.NOTHING, "SHA-256 of the token, in hex", check=_sha256, shown=False)
    scopes: tuple[str, ...] = setting(
        ("*",), "what it may do: `*`, `admin`, `metrics`, `produce:orders.*`, `consume:*`, `kv:app`", check=_scopes
    )
    requests_per_second: int | None = setting(None, "refill of its bucket; none: no limit", check=_limit)
    burst: int | None = setting(None, "size of its bucket; none: as requests_per_second", check=_limit)
    daily: int | None = setting(None, "requests in one UTC day; none: no limit", check=_limit)


def _unique_tokens(tokens: tuple[TokenConfig, ...]) -> str | None:
    if len({token.name for token in tokens}) < len(tokens):
        return "two tokens have one name"
    return "two entries are one token" if len({token.sha256 for token in tokens}) < len(tokens) else None


@attrs.frozen(kw_only=True)
class AuthConfig:
    """Who may call. In a loaded configuration ``tokens`` is what the node accepts, the token of a node without any included."""

    tokens: tuple[TokenConfig, ...] = setting((), "tables with name, sha256, scopes and limits", check=_unique_tokens)
    anonymous_scopes: tuple[str, ...] = setting(
        (), "scopes of requests that carry no token, such as `consume:news`; reloaded like tokens", check=_scopes
    )
    skip_prefixes: tuple[str, ...] = setting(
        (), "requests whose path starts with one of these have all rights; prefer `anonymous_scopes`", check=path_prefixes
    )
    insecure_dev: bool = setting(False, "accept the token `dev` with full rights on any address")
    rate_limits: bool = setting(True, "enforce the limits of the tokens")
