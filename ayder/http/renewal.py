"""Renews tokens and certificates while the node runs: looks at their files again when they have changed.

Owns: when files are read again, what becomes of those that cannot be used, the end of the certificates. Must not know: signals,
what tokens may do, how connections use a certificate.

Every few seconds, and at once when asked, the files of each part are compared with what they were: one ``stat`` each, in a worker
thread. A part whose files changed is read and checked as a whole, and takes effect in one step of the event loop. Until then the
old one holds, so there is no moment without any. What cannot be used changes nothing, is reported, and is tried again each time.
"""

from __future__ import annotations

import logging
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Final

import trio

from ayder.config import launch
from ayder.config.settings import Config, HttpConfig, StartedWith, settings
from ayder.http.auth import Authenticator
from ayder.http.connection.listener import HttpServer, tls_context
from ayder.model.certificates import common_validity
from ayder.model.entries import NodeId
from ayder.node.metrics import Metrics
from ayder.raft.peers.network import PeerNetwork
from ayder.raft.system_clocks import wall_clock_ms

__all__ = ["ClientCertificate", "PeerCertificate", "Renewals", "Renewed", "Tokens"]

logger = logging.getLogger("ayder.renewal")

LOOK_S: Final = 5.0
_SOON_S: Final = 7 * 86_400
"""A certificate that ends within this time is worth a warning."""
_MAX_CERTIFICATE_CHARACTERS: Final = 1 << 20


class Renewed(ABC):
    """One part that is renewed as a whole. ``name`` is how people call it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.trouble = ""
        """Why the files cannot be used; empty: they are in force."""
        self._seen: object = None

    @property
    @abstractmethod
    def files(self) -> Sequence[str]:
        """What it is read from; empty: it does not exist yet."""

    @abstractmethod
    def read(self) -> Callable[[], bool]:
        """Read and check the files, in a worker thread. The function it returns puts them in force, in the event loop, and says
        whether anything changed. Raises an exception that says why they cannot be used.
        """

    def warnings(self) -> list[str]:
        """What an operator should look at."""
        return [f"{self.name}: the files cannot be used, what was in force before stays: {self.trouble}"] if self.trouble else []

    async def look(self) -> None:
        """Read the files again if they have changed, or could not be used before."""
        if not self.files:
            return
        present = await trio.to_thread.run_sync(_marks, self.files)
        if present == self._seen and not self.trouble:
            return
        try:
            put_in_force = await trio.to_thread.run_sync(self.read)
        except Exception as error:  # whatever is in the files, the node goes on
            reason = str(error).replace("\n", "; ") or type(error).__name__
            if reason != self.trouble:
                self.trouble = reason
                logger.warning("renewal failed", extra={"what": self.name, "reason": reason})
            return
        self._seen, self.trouble = present, ""
        if put_in_force():
            logger.info("renewed", extra={"what": self.name})


def _marks(files: Sequence[str]) -> object:
    """What differs once one of the files was written or replaced, or a link on the way to it."""
    return [_mark(path) for path in files]


def _mark(path: str) -> object:
    try:
        found = os.stat(path)
    except OSError as error:
        return error.errno
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


class Renewals:
    """All parts of one node that are renewed."""

    def __init__(self, metrics: Metrics) -> None:
        self._parts: list[Renewed] = []
        self._poked = trio.Event()
        metrics.supply("ayder_renewals_failing", lambda: sum(bool(one.trouble) for one in self._parts))

    def add(self, part: Renewed) -> None:
        """Look after this part too."""
        self._parts.append(part)
        self.poke()

    def warnings(self) -> list[str]:
        """For ``/ready``."""
        return [warning for part in self._parts for warning in part.warnings()]

    def poke(self) -> None:
        """Look at the files now."""
        self._poked.set()

    async def look(self) -> None:
        """Look at all files once."""
        for part in list(self._parts):
            await part.look()

    async def run(self) -> None:
        """Look at the files at intervals, until cancelled."""
        while True:
            self._poked = trio.Event()
            await self.look()
            with trio.move_on_after(LOOK_S):
                await self._poked.wait()


# -- tokens -----------------------------------------------------------------------------------------------------------
class Tokens(Renewed):
    """The configured tokens (or else the generated one) and the anonymous scopes. Other settings need a restart."""

    def __init__(self, config: Config, started_with: StartedWith, authenticator: Authenticator) -> None:
        super().__init__("tokens")
        self._config, self._started_with, self._authenticator = config, started_with, authenticator

    @property
    def files(self) -> Sequence[str]:
        """See ``Renewed``."""
        return [*filter(None, [self._started_with.file]), launch.token_path(self._config)]

    def read(self) -> Callable[[], bool]:
        """See ``Renewed``."""
        found = launch.reload_config(self._started_with)
        return lambda: self._use(found)

    def _use(self, found: Config) -> bool:
        waiting = [path for path in _changed(self._config, found) if path not in ("auth.tokens", "auth.anonymous_scopes")]
        if waiting:
            logger.warning("these settings take effect at the next start", extra={"settings": ", ".join(waiting)})
        return self._authenticator.renew(found.auth, local_only=found.dev_is_local)


def _changed(before: Config, now: Config) -> list[str]:
    return [
        f"{section}.{setting.name}"
        for section, setting in settings()
        if getattr(getattr(before, section), setting.name) != getattr(getattr(now, section), setting.name)
    ]


# -- certificates -----------------------------------------------------------------------------------------------------
class _Certificate(Renewed):
    """A certificate, whose end is known in the gauge ``ends``. The first of its files has the certificate itself."""

    def __init__(self, name: str, metrics: Metrics, ends: str) -> None:
        super().__init__(name)
        self._metrics, self._gauge = metrics, ends
        self._pem = ""
        """The text of the certificate in force."""
        self._ends_s = 0

    def read(self) -> Callable[[], bool]:
        """See ``Renewed``."""
        path = self.files[0]
        with open(path, encoding="ascii", errors="replace") as file:
            pem = file.read(_MAX_CERTIFICATE_CHARACTERS)
        validity, now_s = common_validity(pem), wall_clock_ms() // 1000
        if self._pem and not validity.begins_s <= now_s < validity.ends_s:
            raise ValueError(f"{path} is valid from {_day(validity.begins_s)} to {_day(validity.ends_s)}")
        use = self.read_context()

        def put_in_force() -> bool:
            use()
            is_new, self._pem = bool(self._pem) and self._pem != pem, pem
            self._ends_s = validity.ends_s
            self._metrics.supply(self._gauge, lambda: self._ends_s)
            return is_new

        return put_in_force

    @abstractmethod
    def read_context(self) -> Callable[[], None]:
        """As ``read``, for certificate and key as connections use them."""

    def warnings(self) -> list[str]:
        """See ``Renewed``."""
        left_s = self._ends_s - wall_clock_ms() // 1000
        said = [f"{self.name} ends on {_day(self._ends_s)}" if left_s > 0 else f"{self.name} ended on {_day(self._ends_s)}"]
        return super().warnings() + (said if self._pem and left_s < _SOON_S else [])


def _day(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")


class ClientCertificate(_Certificate):
    """The certificate that clients see."""

    def __init__(self, config: HttpConfig, server: HttpServer, metrics: Metrics) -> None:
        super().__init__("the certificate for clients", metrics, "ayder_http_certificate_expires_seconds")
        self._config, self._server = config, server

    @property
    def files(self) -> Sequence[str]:
        """See ``Renewed``."""
        return self._config.tls_certificate, self._config.tls_key

    def read_context(self) -> Callable[[], None]:
        """See ``_Certificate``. An encrypted key cannot be renewed: nobody is there to type its password."""
        context = tls_context(self._config, password="")
        return lambda: self._server.use_context(context)


class PeerCertificate(_Certificate):
    """The certificate and the authority between the nodes. ``network``: that of the node, which may become a member later."""

    def __init__(self, network: Callable[[], PeerNetwork | None], node_id: NodeId, metrics: Metrics) -> None:
        super().__init__("the certificate between nodes", metrics, "ayder_peer_certificate_expires_seconds")
        self._network, self._node_id = network, node_id

    @property
    def files(self) -> Sequence[str]:
        """See ``Renewed``."""
        network = self._network()
        tls = None if network is None else network.tls
        return () if tls is None else (tls.certificate, tls.key, tls.ca)

    def read_context(self) -> Callable[[], None]:
        """See ``_Certificate``."""
        network = self._network()
        assert network is not None and network.tls is not None, "it has files"
        contexts = network.tls.proven_contexts(self._node_id)
        return lambda: network.use_contexts(contexts)
