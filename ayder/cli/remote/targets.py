"""Chooses a command's node and token: from flags, environment variables or a context, or else the local node.

A context's token is used only with that context's URL, never with ``-s`` or ``AYDER_URL``. The contexts file is readable only
by its owner and is replaced atomically.
"""

from __future__ import annotations

import json
import os
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from ayder.cli.environment import settings_path, variable
from ayder.cli.exit_codes import UsageError
from ayder.formats.hosts import is_loopback

DEFAULT_URL: Final = "http://127.0.0.1:1109"
DEV_TOKEN: Final = "dev"
"""The token that a node on loopback accepts from local clients when no tokens are configured."""


class Target(NamedTuple):
    """The URLs of one cluster's nodes, in the order in which they are tried, and their token."""

    urls: tuple[str, ...]
    token: str


class Context(NamedTuple):
    """A context: a saved URL and its token. At most one of ``token`` and ``token_file`` is set."""

    url: str
    token: str = ""
    token_file: str = ""


class Contexts:
    """The saved contexts. A missing file counts as empty, and an unreadable one raises ``UsageError``."""

    def __init__(self) -> None:
        self.path = settings_path("contexts.json")
        try:
            with open(self.path, encoding="utf-8") as file:
                saved: dict[str, Any] = json.load(file)
            self.current = str(saved["current"])
            self.all = {str(name): Context(**fields) for name, fields in saved["contexts"].items()}
        except FileNotFoundError:
            self.current = ""
            self.all = {}
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
            raise UsageError(f"{self.path} cannot be read: {error}") from None

    def named(self, name: str) -> Context:
        if name not in self.all:
            raise UsageError(
                f"there is no context {name!r}; list contexts with `ayder context ls`, or create one with `ayder context set`"
            )
        return self.all[name]

    def save(self) -> None:
        os.makedirs(os.path.dirname(self.path), mode=0o700, exist_ok=True)
        fields = {name: {key: value for key, value in context._asdict().items() if value} for name, context in self.all.items()}
        temporary = f"{self.path}.{os.getpid()}"
        with open(os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w", encoding="utf-8") as file:
            json.dump({"current": self.current, "contexts": fields}, file, indent=1)
            file.write("\n")
        os.replace(temporary, self.path)


def find_target(server: str | None, context_name: str | None, token_file: str | None) -> Target:
    """Resolve the URLs and token from ``-s``, ``--context``, ``--token-file``, the environment and the contexts file."""
    token = read_token(token_file) if token_file else ""
    address = server or ("" if context_name else variable("AYDER_URL"))
    if not address:
        contexts = Contexts()
        name = context_name or contexts.current
        if name:
            context = contexts.named(name)
            address = context.url
            token = token or context.token
            if not token and context.token_file:
                token = read_token(context.token_file)
    urls = server_urls(address or DEFAULT_URL)
    is_local = all(is_loopback(urlsplit(url).hostname or "") for url in urls)
    default_token = DEV_TOKEN if is_local else ""
    return Target(urls, token or variable("AYDER_TOKEN") or default_token)


def server_urls(text: str) -> tuple[str, ...]:
    """Parse comma-separated node URLs, or raise ``UsageError``. The scheme defaults to http."""
    urls = []
    for part in filter(None, map(str.strip, text.split(","))):
        url = (part if "://" in part else f"http://{part}").rstrip("/")
        if not _is_node_url(url):
            shown = "a URL that contains a user name or password" if "@" in part else part
            raise UsageError(f"{shown} is not a valid node URL; use the form http[s]://HOST[:PORT], such as {DEFAULT_URL}")
        urls.append(url)
    if not urls:
        raise UsageError(f"the list of node URLs is empty; give at least one, such as {DEFAULT_URL}")
    return tuple(urls)


def _is_node_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        has_address = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return has_address and not parts.query and not parts.fragment and parts.username is None


def read_token(path: str) -> str:
    """Read a token from a file that contains nothing else."""
    from ayder.formats.text_encoding import decode_text  # noqa: PLC0415  (most commands read no file)

    try:
        with open(path, "rb") as file:
            token = decode_text(file.read(4096)).strip()
    except (OSError, ValueError) as error:
        raise UsageError(f"--token-file {path}: {getattr(error, 'strerror', None) or 'not a text file'}") from None
    if not token or len(token.split()) != 1 or not token.isprintable():
        raise UsageError(f"--token-file {path}: expected a single token on one line")
    return token
