"""Reads and validates the secret files of webhooks.

Errors appear in ``/ready``, so they name only the setting. Even the path is omitted, in case a secret was put there by mistake.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable
from functools import cached_property
from typing import Final

import attrs

from ayder.broker.queues.restrictions.job_filter import checked_filter
from ayder.config.loading import ConfigError
from ayder.config.webhook_settings import InboundHookConfig, OutboundHookConfig, WebhooksConfig
from ayder.formats.text_encoding import decode_text
from ayder.model.commands import QueueFilter

_MAX_FILE_BYTES: Final = 16 << 10
_MIN_SECRET_BYTES: Final = 16


@attrs.frozen
class InboundHook:
    config: InboundHookConfig
    keys: tuple[bytes, ...] = attrs.field(repr=False)


@attrs.frozen
class OutboundHook:
    """An outbound hook's settings and secrets. ``headers`` has the fixed headers, including ``Authorization``."""

    config: OutboundHookConfig
    keys: tuple[bytes, ...] = attrs.field(repr=False)
    headers: dict[bytes, bytes] = attrs.field(repr=False)

    @cached_property
    def filter(self) -> QueueFilter | None:
        """The filter that the hook's queue must have, or ``None`` if the hook's settings leave it open."""
        return checked_filter(key_prefix=self.config.filter_key_prefix or None, header=self.config.filter_header or None)


@attrs.frozen
class Hooks:
    """All hooks of a node: inbound ones by name, and outbound ones by topic and group."""

    inbound: dict[str, InboundHook] = attrs.Factory(dict)
    outbound: dict[tuple[str, str], OutboundHook] = attrs.Factory(dict)


def secret_paths(config: WebhooksConfig) -> list[str]:
    inbound = [path for hook in config.in_ for path in hook.secret_files]
    return inbound + [path for hook in config.out for path in (*hook.secret_files, hook.authorization_file) if path]


def read_hooks(config: WebhooksConfig) -> Hooks:
    """Read the secrets of all hooks. Blocks, and raises ``ConfigError`` with every unusable file."""
    hooks = Hooks()
    problems = list[str]()

    def read(setting: str, path: str, parse: Callable[[str], bytes]) -> bytes:
        try:
            return parse(_read_line(path))
        except OSError as error:
            problems.append(f"{setting}: the file cannot be read: {error.strerror}")
        except ValueError as error:
            problems.append(f"{setting}: {error}")
        return b""

    def keys(entry: str, paths: tuple[str, ...], scheme: str) -> tuple[bytes, ...]:
        parse = {"standard": _standard_key, "url": _url_secret}.get(scheme, str.encode)
        return tuple(read(f"{entry}.secret_files[{number}]", path, parse) for number, path in enumerate(paths))

    for at, inbound in enumerate(config.in_):
        hooks.inbound[inbound.name] = InboundHook(inbound, keys(f"webhooks.in[{at}]", inbound.secret_files, inbound.scheme))
    for at, outbound in enumerate(config.out):
        entry = f"webhooks.out[{at}]"
        path = outbound.authorization_file
        headers = outbound.fixed_headers
        if path:
            headers[b"authorization"] = read(f"{entry}.authorization_file", path, _authorization)
        hook = OutboundHook(outbound, keys(entry, outbound.secret_files, "standard"), headers)
        hooks.outbound[outbound.topic, outbound.group] = hook
    if problems:
        raise ConfigError(problems)
    return hooks


def _read_line(path: str) -> str:
    with open(path, "rb") as file:
        data = file.read(_MAX_FILE_BYTES + 1)
    try:
        lines = decode_text(data).strip().splitlines()
    except ValueError:
        lines = []
    if len(lines) != 1 or len(data) > _MAX_FILE_BYTES:
        raise ValueError(f"the file must contain one line of text, of at most {_MAX_FILE_BYTES} bytes")
    return lines[0]


def _standard_key(secret: str) -> bytes:
    encoded = secret.removeprefix("whsec_").rstrip("=")
    try:
        key = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
    except ValueError:
        key = b""
    if len(key) < _MIN_SECRET_BYTES:
        raise ValueError(f"the secret must be at least {_MIN_SECRET_BYTES} bytes in base64, optionally prefixed with whsec_")
    return key


def _url_secret(secret: str) -> bytes:
    if len(secret) < _MIN_SECRET_BYTES or not re.fullmatch(r"[A-Za-z0-9._~=+-]+", secret):
        raise ValueError(
            f"the secret must have at least {_MIN_SECRET_BYTES} characters, all of them letters, digits or . _ ~ = + -"
        )
    return secret.encode()


def _authorization(value: str) -> bytes:
    if not (value.isascii() and value.isprintable()):
        raise ValueError("the header's value must be printable ASCII, such as Bearer TOKEN")
    return value.encode()
