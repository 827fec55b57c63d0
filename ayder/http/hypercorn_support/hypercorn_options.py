"""Applies hypercorn's options to the connections that the node serves in its place, and warns of those that it ignores.

The access log covers both protocols. ``--max-requests`` and ``--server-name`` apply only to HTTP/2: the other cluster members
and most health checks use HTTP/1.1, often with an address in place of a name.
"""

from __future__ import annotations

import logging
import socket
import sys
from functools import cached_property, partial
from time import monotonic_ns
from typing import Any, Final

import trio

from ayder.http.connection.server_state import ServerState
from ayder.http.connection.transport import Hooks
from ayder.http.hypercorn_support.access_log import RedactingAccessLog, request_scope, response_summary
from ayder.http.messages import Request, Response
from ayder.runtime.standard_error import standard_output

MAX_PENDING_LINES: Final = 10_000
_LINE_TIMEOUT_S: Final = 10
_ONLY_HTTP2: Final = "is ignored for HTTP/1.1, and applies only to HTTP/2"
_IGNORED: Final = "is ignored for HTTP/1.1 and HTTP/2"
IGNORED_OPTIONS: Final = {
    "max_requests": f"(--max-requests) {_ONLY_HTTP2}",
    "server_names": f"(--server-name) {_ONLY_HTTP2}",
    "keep_alive_timeout": f"(--keep-alive) {_IGNORED}; set http.idle_timeout_ms",
    "read_timeout": f"(--read-timeout) {_IGNORED}; set http.head_timeout_ms and http.body_timeout_ms",
    "root_path": f"(--root-path) {_IGNORED}; have the proxy remove the prefix",
    "websocket_ping_interval": f"(--websocket-ping-interval) {_IGNORED}",
    "h11_max_incomplete_size": f"{_IGNORED}; set http.max_head_bytes",
    "h2_max_header_list_size": f"{_IGNORED}; set http.max_head_bytes",
    "alt_svc_headers": _IGNORED,
    "h11_pass_raw_headers": _IGNORED,
    "h2_max_concurrent_streams": _IGNORED,
    "h2_max_inbound_frame_size": _IGNORED,
    "include_date_header": _IGNORED,
    "include_server_header": _IGNORED,
    "keep_alive_max_requests": _IGNORED,
    "max_app_queue_size": _IGNORED,
    "websocket_max_message_size": _IGNORED,
    "wsgi_max_body_size": _IGNORED,
}
"""The end of each option's warning, by its name in hypercorn's configuration file."""
logger = logging.getLogger("ayder.http.asgi")


def listeners(config: Any) -> tuple[tuple[str, bool], ...]:
    """Return the host of each listener in hypercorn's ``Config``, and whether it uses TLS."""
    found = [(_host_of(bind), config.ssl_enabled) for bind in config.bind]
    if config.ssl_enabled:  # hypercorn otherwise ignores --insecure-bind
        found += [(_host_of(bind), False) for bind in config.insecure_bind]
    return tuple(found)


def _host_of(bind: str) -> str:
    """Return the host in a value of ``--bind``. A Unix socket counts as local, and an inherited descriptor does not."""
    if bind.startswith("unix:"):
        return "localhost"
    host, _, port = bind.rpartition(":")
    return host if port.isdigit() else bind


def client_port(config: Any, sockets: Any) -> int | None:
    """Return the first TCP port of ``--bind``, if any. ``sockets`` is hypercorn's ``Sockets``, or ``None`` before it binds."""
    if sockets is None:
        ports = [bind.rpartition(":")[2] for bind in config.bind if not bind.startswith("unix:")]
        return next((int(port) for port in ports if port.isdigit()), None)
    bound = sockets.secure_sockets or sockets.insecure_sockets
    return next((sock.getsockname()[1] for sock in bound if sock.family != socket.AF_UNIX), None)


def guard_access_log(log: Any) -> None:
    """Keep secrets out of hypercorn's ``Logger`` when hypercorn itself calls it. Idempotent."""
    if not isinstance(log.access, RedactingAccessLog):
        log.access = RedactingAccessLog(log.access)
        _never_block(log)


def _never_block(log: Any) -> None:
    """Change hypercorn's ``Logger``, so that it cannot block the node when standard output is not being read."""
    for handler in getattr(getattr(log, "access_logger", None), "handlers", ()):
        if isinstance(handler, logging.StreamHandler) and handler.stream is sys.__stdout__:
            handler.setStream(standard_output())


class HypercornOptions:
    """The options of one worker. ``config`` and ``defaults`` are hypercorn's ``Config``; ``tasks`` runs its async methods."""

    def __init__(self, config: Any, defaults: Any, server: ServerState, tasks: trio.Nursery) -> None:
        self._config = config
        self._defaults = defaults
        self._server = server
        self._tasks = tasks
        self._server_names = frozenset(name.encode() for name in config.server_names)
        self._pending_lines = 0
        self._dropped_lines = 0
        self.drain_s = server.config.drain_timeout_ms / 1000
        """How long requests may take to finish at shutdown."""
        if self._is_set("graceful_timeout"):
            self.drain_s = max(self.drain_s, config.graceful_timeout)

    def _is_set(self, option: str) -> bool:
        return bool(getattr(self._config, option, None) != getattr(self._defaults, option, None))

    def warn_of_ignored(self) -> None:
        for option, explanation in IGNORED_OPTIONS.items():
            if self._is_set(option):
                logger.warning("hypercorn's option %s %s", option, explanation)

    def hooks(self, worker: Any, connection_scope: dict[str, Any]) -> Hooks:
        """Return the hooks of a connection, given hypercorn's ``WorkerContext`` and the connection's part of an ASGI scope."""
        has_log = self._is_set("accesslog") or self._is_set("logger_class")  # --statsd-host sets the class
        checks_requests = self._server_names or self._is_set("max_requests")
        scheme = connection_scope["scheme"]
        is_insecure_bind = self._config.ssl_enabled and scheme == "http"
        return Hooks(
            access_log=partial(self._log, connection_scope) if has_log else None,
            open_http1_request=partial(self._open_request, scheme) if is_insecure_bind else None,
            open_http2_request=partial(self._open_http2_request, worker, scheme) if checks_requests or is_insecure_bind else None,
        )

    def _open_http2_request(self, worker: Any, scheme: str, request: Request) -> int | Response:
        if self._config.max_requests is not None:
            self._tasks.start_soon(worker.mark_request)
        if self._server_names and request.header(b"host") not in self._server_names:
            return Response(404, content_type=b"")
        return self._open_request(scheme, request)

    def _open_request(self, scheme: str, request: Request) -> int | Response:
        request.scheme = scheme
        return self._server.application.open(request)

    # --- the access log

    @cached_property
    def _hypercorn_logger(self) -> Any:
        _never_block(self._config.log)
        return self._config.log

    def _log(self, connection_scope: dict[str, Any], request: Request | None, response: Response | None, version: str) -> None:
        if self._tasks.cancel_scope.cancel_called:  # the node has stopped or failed
            return
        if self._pending_lines >= MAX_PENDING_LINES:
            self._dropped_lines += 1
            return
        scope = {**connection_scope, **request_scope(request), "http_version": version, "root_path": ""}
        summary = None if response is None else response_summary(response, self._server.writer.extra_fields())
        seconds = 0.0 if request is None else (monotonic_ns() - request.received_ns) / 1e9
        self._pending_lines += 1
        self._tasks.start_soon(self._write_line, scope, summary, seconds)

    async def _write_line(self, scope: dict[str, Any], summary: dict[str, Any] | None, seconds: float) -> None:
        try:
            with trio.fail_after(_LINE_TIMEOUT_S):
                await self._hypercorn_logger.access(scope, summary, seconds)
        except Exception:
            logger.exception("cannot write to hypercorn's access log")
        self._pending_lines -= 1
        if self._dropped_lines and not self._pending_lines:
            logger.warning("hypercorn's access log was too slow, and lacks %d requests", self._dropped_lines)
            self._dropped_lines = 0
