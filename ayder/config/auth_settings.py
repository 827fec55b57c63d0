"""The ``[auth]`` and ``[sqs]`` sections of the settings. They hold a token's SHA-256 and a secret key's path, never a secret."""

import re

import attrs

from ayder.config.declaration import matching, not_empty, path_prefixes, setting
from ayder.config.misplaced_tokens import shown_scope

GENERATED_TOKEN_NAME = "data-directory"
SCOPE = re.compile(r"\*|metrics|schemas|(admin|produce|consume|read|kv|schemas:read|schemas:write)(:[A-Za-z0-9._:*-]+)?")
_SCOPES = (
    "*, admin, metrics, produce:TOPIC, consume:TOPIC, read:TOPIC, kv:NAMESPACE, schemas:read, schemas:write, admin:TOPIC, "
    "schemas:read:NAME, schemas:write:NAME"
)

_sha256 = matching(r"[0-9a-f]{64}", "must be the 64 lower-case hex digits of the token's SHA-256")
_access_key_id = matching(r"[A-Za-z0-9._-]{1,128}", "must be 1 to 128 letters, digits, '.', '_' or '-'")


def _scopes(values: tuple[str, ...]) -> str | None:
    wrong = [value for value in values if not SCOPE.fullmatch(value)]
    return f"invalid scope (expected {_SCOPES}): {', '.join(map(shown_scope, wrong))}" if wrong else None


def _limit(value: int | None) -> str | None:
    return None if value is None or value > 0 else "must be at least 1; omit it for no limit"


@attrs.frozen(kw_only=True)
class TokenConfig:
    """A bearer token's scopes and rate limits. The token itself is not stored."""

    name: str = setting(attrs.NOTHING, "name of the token in logs and in `ayder top`", check=not_empty)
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
    if len({token.sha256 for token in tokens}) < len(tokens):
        return "two entries have the same sha256"
    return None


@attrs.frozen(kw_only=True)
class AuthConfig:
    """Authentication and rate limits.

    If no tokens are configured, `dev` or a generated token is added to `tokens` when the settings are loaded.
    """

    tokens: tuple[TokenConfig, ...] = setting(
        (), "accepted tokens, one table each, with name, sha256, scopes and limits", check=_unique_tokens
    )
    anonymous_scopes: tuple[str, ...] = setting(
        (), "scopes of requests that carry no token, such as `read:news`; reloaded like tokens", check=_scopes
    )
    skip_prefixes: tuple[str, ...] = setting(
        (), "path prefixes that bypass authentication and have full access; prefer `anonymous_scopes`", check=path_prefixes
    )
    insecure_dev: bool = setting(False, "accept the token `dev`, with full access, from any address")
    rate_limits: bool = setting(True, "enforce the tokens' rate limits")


@attrs.frozen(kw_only=True)
class AccessKeyConfig:
    """An access key for SQS clients, with its scopes and rate limits."""

    access_key_id: str = setting(attrs.NOTHING, "the client's `AWS_ACCESS_KEY_ID`, which is not secret", check=_access_key_id)
    secret_file: str = setting(attrs.NOTHING, "file that holds the client's `AWS_SECRET_ACCESS_KEY`", check=not_empty)
    scopes: tuple[str, ...] = setting(("*",), "scopes granted, as for a token; a queue's name is its topic's name", check=_scopes)
    requests_per_second: int | None = setting(None, "sustained request rate; omit for no limit", check=_limit)
    burst: int | None = setting(None, "maximum burst of requests; defaults to `requests_per_second`", check=_limit)
    daily: int | None = setting(None, "maximum requests per UTC day; omit for no limit", check=_limit)


def _unique_keys(keys: tuple[AccessKeyConfig, ...]) -> str | None:
    return "two entries have the same access_key_id" if len({key.access_key_id for key in keys}) < len(keys) else None


@attrs.frozen(kw_only=True)
class SqsConfig:
    """Access to the Amazon SQS protocol.

    Tokens cannot be used for it, because verifying an AWS signature needs the secret itself and not only its hash.
    """

    credentials: tuple[AccessKeyConfig, ...] = setting(
        (),
        "accepted access keys, one table each, with access_key_id, secret_file, scopes and limits; reloaded like tokens",
        check=_unique_keys,
    )
    strict_compatibility: bool = setting(
        False, "follow Amazon's 60-second waits, attribute checks and receipt rules, to test programs that also run there"
    )
