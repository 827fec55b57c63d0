"""Decides what becomes of the node's settings for the listener, which belongs to hypercorn.

One rule covers them: a setting that was given either takes effect, or the node does not start. The certificate and the choice of
protocol are passed on to hypercorn. It binds its sockets before it imports the application, so an address can only be checked.
"""

from __future__ import annotations

import copy
import os
import socket
import ssl
from collections.abc import Callable, Iterator
from typing import Any, Final

from ayder.config.loading import ConfigError
from ayder.config.settings import Config, HttpConfig, bracketed
from ayder.formats.hosts import ALL_ADDRESSES
from ayder.http.connection.listener import protocols_by_preference
from ayder.http.reload import ClientCertificate
from ayder.node.monitoring.metrics import Metrics

CONNECTION_LIMITS: Final = (
    "head_timeout_ms",
    "idle_timeout_ms",
    "write_stall_timeout_ms",
    "max_connections",
    "max_connections_per_address",
    "max_connections_loopback",
    "max_pipelined_requests",
    "max_answers_in_flight_bytes",
)
"""The settings in ``[http]`` that apply only to connections that the node serves itself."""
_ADVICE: Final = "remove the setting, or use `ayder serve`"


def apply_settings(config: Config, options: Any, sockets: Any, *, is_inside_middleware: bool) -> None:
    """Change hypercorn's ``Config`` and ``Sockets`` to follow the settings. Raises ``ConfigError`` if they cannot.

    ``sockets`` is ``None`` if hypercorn has not bound them yet.
    """
    http = config.http
    problems = [*_address_problems(config, options, sockets), *_tls_problems(config, options)]
    if http.workers:
        problems.append(f"http.workers: hypercorn cannot pass its clients to frontend processes; {_ADVICE}")
    if is_inside_middleware:
        changed = [name for name in CONNECTION_LIMITS if getattr(http, name) != getattr(HttpConfig(), name)]
        problems += [f"http.{name}: inside ASGI middleware, hypercorn serves the connections; {_ADVICE}" for name in changed]
    if problems:
        raise ConfigError(problems)

    uses_own_certificate = bool(http.tls_certificate) and not options.ssl_enabled
    if (uses_own_certificate or _is_given(config, "prefer_http2")) and not _has_own_protocols(options):
        options.alpn_protocols = protocols_by_preference(http)
    if uses_own_certificate:
        options.certfile = http.tls_certificate
        options.keyfile = http.tls_key
        options.insecure_bind = []  # hypercorn ignored it, for lack of a certificate
        if sockets is not None:
            sockets.secure_sockets = sockets.insecure_sockets
            sockets.insecure_sockets = []


def refuse_settings(config: Config) -> None:
    """Raise ``ConfigError`` if the listener has any setting. For an ASGI server whose options are out of reach."""
    names = [name for name in ("host", "port", "tls_certificate", "prefer_http2", *CONNECTION_LIMITS) if _is_given(config, name)]
    if config.http.workers:
        names.append("workers")
    if names:
        raise ConfigError([f"http.{name}: this ASGI server does not let the node apply it; {_ADVICE}" for name in names])


def _is_given(config: Config, name: str) -> bool:
    return not config.origins[f"http.{name}"].startswith(("default", "derived"))


def _has_own_protocols(options: Any) -> bool:
    return bool(options.alpn_protocols != type(options).alpn_protocols)


def _address_problems(config: Config, options: Any, sockets: Any) -> Iterator[str]:
    http = config.http
    checks_host = _is_given(config, "host")
    checks_port = _is_given(config, "port") and http.port != 0
    hosts = {"0.0.0.0", "::"} if http.host == ALL_ADDRESSES else {http.host}  # noqa: S104
    is_bound = any(
        (not checks_host or host in hosts) and (not checks_port or port == http.port)
        for host, port in _addresses(options, sockets)
    )
    if (checks_host or checks_port) and not is_bound:
        names = " and ".join(name for name, is_checked in (("http.host", checks_host), ("http.port", checks_port)) if is_checked)
        address = f"{bracketed(min(hosts))}:{http.port}"
        yield f"{names}: hypercorn listens on {', '.join(options.bind)}; pass it --bind {address}, or change the settings"


def _addresses(options: Any, sockets: Any) -> Iterator[tuple[str, int]]:
    """Yield hypercorn's TCP addresses, both as they were written and as they were resolved."""
    for bind in [*options.bind, *(options.insecure_bind if options.ssl_enabled else ())]:
        host, _, port = bind.rpartition(":")
        if port.isdigit() and not bind.startswith("unix:"):
            yield host.strip("[]"), int(port)
    for sock in () if sockets is None else (*sockets.secure_sockets, *sockets.insecure_sockets):
        if sock.family != socket.AF_UNIX:
            yield sock.getsockname()[:2]


def _tls_problems(config: Config, options: Any) -> Iterator[str]:
    http = config.http
    for name, flag, path in (("tls_certificate", "--certfile", options.certfile), ("tls_key", "--keyfile", options.keyfile)):
        wanted = getattr(http, name)
        if wanted and path and os.path.realpath(wanted) != os.path.realpath(path):
            yield f"http.{name}: is {wanted}, but hypercorn has {flag} {path}; remove one of them"
    prefers_http2 = options.alpn_protocols[:1] == ["h2"]
    if _is_given(config, "prefer_http2") and _has_own_protocols(options) and prefers_http2 != http.prefer_http2:
        yield "http.prefer_http2: contradicts hypercorn's alpn_protocols; remove one of them"


def reloadable_certificate(http: HttpConfig, options: Any, metrics: Metrics) -> ClientCertificate:
    """Make hypercorn's listeners present the latest version of ``http.tls_certificate``. Raises ``OSError``.

    They keep the TLS context with which they were created, so that one hands each handshake to the latest.
    """
    for_reloads = copy.copy(options)
    for_reloads.keyfile_password = options.keyfile_password or ""  # nobody could answer a prompt
    first = latest = options.create_ssl_context()

    def hand_over(connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
        connection.context = latest

    def read_context() -> Callable[[], None]:
        context = for_reloads.create_ssl_context()

        def use() -> None:
            nonlocal latest
            latest = context

        return use

    first.sni_callback = hand_over  # also called if the client names no server
    options.create_ssl_context = lambda: first
    return ClientCertificate(http, read_context, metrics)
