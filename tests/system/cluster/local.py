"""A cluster of local processes that tests can start, kill, pause and inspect.

Each node is an ``ayder serve`` process with its own configuration file. Peer addresses in that file may point to proxies
(``proxy.py``), but clients always connect directly. All methods block, so Trio code should call them in a thread.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import random
import re
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import ClassVar, Self

import attrs

from ayder.model.entries import HardState
from ayder.storage.aof import AofLogStore
from tests.support.ports import free_ports
from tests.support.server import Launch, Server, by_serve
from tests.support.stored_bytes import revealed
from tests.support.waiting import HANG_S, wait_for
from tests.system.chaos.disks import Disk
from tests.system.chaos.http_client import Blocking, Reply
from tests.system.chaos.volatile_disk import Lost
from tests.system.cluster.certificates import write_certificates

__all__ = ["Cluster", "NodeStatus"]


_ASK_S = 2.0

SEGMENTS = {
    "storage.segment_bytes": "262144",
    "storage.segment_blocks": "1000",
}
"""Small enough to cause segment rolls and checkpoints, but large enough that a brief outage needs no snapshot."""
ELECTION_TIMEOUT_MS = 1000
LONG_ELECTION_TIMEOUT_MS = 3000
"""Longer than a busy machine pauses a process."""
NO_IDLE_ENTRIES = "import ayder.broker.cleaning.noop_entries as noop_entries\nnoop_entries._ROUNDS_AFTER_DELETION = 0\n"
"""Start-up code for tests that compare log positions. An idle leader's log cleaner otherwise appends an entry every 4 s."""


@attrs.frozen
class NodeStatus:
    """A node's status, as reported by ``/ready``."""

    role: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    ready: bool


class Cluster:
    """``size`` nodes named n1, n2, … under one directory. As a context manager, it stops them all on exit.

    ``settings`` are ``section__key=value`` pairs for all nodes. With ``volatile``, each node gets a disk that loses unsynced
    data in a power cut (``disks.missing()`` must be empty). With ``tls``, peers authenticate each other.

    The election timeout is long, so that a busy machine causes no election. Pass ``stable_leader=False`` for the product's own
    timeout if the test needs many elections, times its faults by them, or waits a few seconds to show that nobody is elected.
    """

    default_startup_code: ClassVar[str] = ""
    """Code that patches every node before it starts, used to inject a bug (``test_mutants.py``)."""

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        volatile: bool = False,
        tls: bool = False,
        stable_leader: bool = True,
        **settings: object,
    ) -> None:
        self.names = tuple(f"n{i}" for i in range(1, size + 1))
        self._directory = directory
        self._settings = settings
        ports = free_ports(2 * size)
        self.addresses = {name: ("127.0.0.1", ports[2 * i]) for i, name in enumerate(self.names)}
        self.client_ports = {name: ports[2 * i + 1] for i, name in enumerate(self.names)}
        self.proxied: Mapping[tuple[str, str], int] = {}
        """Proxy port by (source, target), used instead of the target's real port. Set it before starting nodes."""
        self.election_timeouts_ms = dict.fromkeys(self.names, LONG_ELECTION_TIMEOUT_MS if stable_leader else ELECTION_TIMEOUT_MS)
        """Election timeout by node. A change takes effect at the node's next start."""
        self.startup_code: dict[str, str] = {}
        """Per-node overrides of ``default_startup_code``. A change takes effect at the node's next start."""
        self.forwards = False
        """The setting ``cluster.forward``. A change takes effect at a node's next start."""
        self._certificates = write_certificates(directory, self.names) if tls else {}
        self.nodes = {name: self._server(name) for name in self.names}
        self.disks: dict[str, Disk] = {}
        self._volatile = volatile

    def mix_releases(self, old_code: str) -> None:
        """Run ``old_code`` (``tests/support/releases.py``) on the first node, and turn forwarding on. Call before ``start``."""
        self.startup_code[self.names[0]] = old_code
        self.forwards = True

    def _server(self, name: str) -> Server:
        directory = self._directory / name
        command = partial(self._command, name, directory / "ayder.toml")
        launch = Launch("cluster", command, by_serve.environment, by_serve.url)
        settings = {key.replace(".", "__"): value for key, value in SEGMENTS.items()} | self._settings
        return Server(directory, launch, **({"raft__node_id": name} | settings))

    def _command(self, name: str, config: Path, data: Path, settings: Mapping[str, str]) -> list[str]:
        """Return the ``serve`` command without ``--bind``, so that the node listens on its configured HTTP URL."""
        words = list(by_serve.command(data, settings))
        at = words.index("--bind")
        words[at : at + 2] = ["--config", str(config)]
        code = self.startup_code.get(name, self.default_startup_code)
        if code:
            words[:3] = [sys.executable, "-c", code + _MAIN]
        return words

    def __enter__(self) -> Self:
        if self._volatile:
            try:
                for name, node in self.nodes.items():
                    self.disks[name] = Disk(self._directory / name / "disk")
                    node.data = self.disks[name].path / "data"
            except BaseException:
                self._take_disks()
                raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        with contextlib.ExitStack() as stack:  # every node is killed, even if one of them reports a contained failure
            stack.callback(self._take_disks)
            for node in self.nodes.values():
                if node.lives:
                    stack.callback(node.__exit__, kind, error, trace)

    def _take_disks(self) -> None:
        for disk in self.disks.values():
            disk.close()

    # -- process control -----------------------------------------------------------------------------------------------
    def start(self, *names: str) -> None:
        """Start these nodes (by default, all) and wait until each responds."""
        for name in names or self.names:
            self.spawn(name)
        for name in names or self.names:
            self.nodes[name].wait_serving()

    def spawn(self, name: str) -> None:
        """Start a node without waiting for it."""
        self._configure(name)
        self.nodes[name].spawn()

    def kill(self, *names: str) -> None:
        """SIGKILL these nodes (by default, all) at once."""
        for name in names or self.names:
            if self.nodes[name].running:
                self.nodes[name].signal(signal.SIGKILL, whole_group=True)
        for name in names or self.names:
            self.nodes[name].kill()

    def cut_power(self, *names: str, keep: float = 0.0, seed: int = 0) -> Lost:
        """SIGKILL these nodes (by default, all) and discard their unsynced data."""
        self.kill(*names)
        lost = [self.disks[name].cut_power(keep=keep, seed=seed) for name in names or self.names]
        return Lost(sum(one.operations for one in lost), sum(one.data_bytes for one in lost))

    def stop(self, *names: str) -> None:
        """SIGTERM these nodes and assert that they exit with status 0."""
        for name in names:
            assert self.nodes[name].terminate() == 0, self.nodes[name].stderr

    def pause(self, *names: str) -> None:
        """Send SIGSTOP to these nodes."""
        for name in names:
            self.nodes[name].signal(signal.SIGSTOP, whole_group=True)

    def resume(self, *names: str) -> None:
        """Send SIGCONT to these nodes."""
        for name in names:
            self.nodes[name].signal(signal.SIGCONT, whole_group=True)

    def advertised_url(self, name: str) -> str:
        return f"http://127.0.0.1:{self.client_ports[name]}"

    def _configure(self, name: str) -> None:
        lines = ["[raft]", f"election_timeout_ms = {self.election_timeouts_ms[name]}", "[cluster]"]
        lines += [f'{setting} = "{path}"' for setting, path in self._certificates.get(name, {}).items()]
        lines.append(f"forward = {str(self.forwards).lower()}")
        lines.append("nodes = [")
        for peer in self.names:
            host, port = self.addresses[peer]
            seen_port = self.proxied.get((name, peer), port)
            url = self.advertised_url(peer)
            lines.append(f'  {{ id = "{peer}", host = "{host}", raft_port = {seen_port}, http_url = "{url}" }},')
        (self._directory / name / "ayder.toml").write_text("\n".join([*lines, "]", ""]))

    @property
    def running(self) -> list[str]:
        """The names of the nodes that are running."""
        return [name for name in self.names if self.nodes[name].running]

    def make_leader(self, name: str, seconds: float) -> None:
        """Request leadership transfers to this node until it is the leader, it dies or ``seconds`` have passed."""
        body = json.dumps({"node_id": name}).encode()
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and self.nodes[name].running and (leader := self.leader()) != name:
            if leader is not None:
                with contextlib.suppress(OSError, http.client.HTTPException):
                    self.client(leader).request("POST", "/ha/transfer", body, seconds=_ASK_S)
            time.sleep(0.02)

    # -- status and requests -------------------------------------------------------------------------------------------
    def client(self, name: str) -> Blocking:
        """Return a blocking client for this node."""
        return Blocking(self.client_ports[name])

    def status_of(self, name: str) -> NodeStatus | None:
        """Return a node's status, or ``None`` if it does not respond."""
        try:
            reply = self.client(name).request("GET", "/ready", seconds=_ASK_S)
        except (OSError, http.client.HTTPException):
            return None
        if reply.headers.get("ayder-node") != name:
            return None
        body = reply.json
        facts = body["role"], body["leader"], body["term"], body["commit_index"], body["applied_index"], body["ready"]
        return NodeStatus(*facts)

    def leader(self, among: Iterable[str] | None = None) -> str | None:
        """Return the ready leader with the highest term, or ``None``."""
        standings = {name: self.status_of(name) for name in among or self.running}
        leading = [(one.term, name) for name, one in standings.items() if one is not None and one.role == "leader" and one.ready]
        return max(leading)[1] if leading else None

    def wait_leader(self, among: Iterable[str] | None = None, seconds: float = HANG_S) -> str:
        """Wait until one of these nodes is a ready leader, and return its name. Raise ``TimeoutError`` if none is."""
        return wait_for(lambda: self.leader(among), f"no leader among {among or self.running}", seconds)

    def wait_agreed(self, seconds: float = HANG_S) -> NodeStatus:
        """Wait until all running nodes agree on the leader, term and applied index. Return the leader's status."""

        def agreed() -> NodeStatus | None:
            standings = [self.status_of(name) for name in self.running]
            if any(one is None for one in standings):
                return None
            facts = {(one.term, one.leader, one.commit_index, one.applied_index) for one in standings if one is not None}
            leads = [one for one in standings if one is not None and one.role == "leader" and one.ready]
            return leads[0] if len(facts) == 1 and leads and leads[0].commit_index == leads[0].applied_index else None

        return wait_for(agreed, lambda: f"no agreement: {[self.status_of(name) for name in self.running]}", seconds)

    def wait_near(self, entries: int, seconds: float = HANG_S) -> None:
        """Wait until all running nodes are ready and lag the highest commit index by at most ``entries``."""

        def near() -> bool | None:
            standings = [self.status_of(name) for name in self.running]
            ready = [one for one in standings if one is not None and one.ready and one.leader is not None]
            newest = max((one.commit_index for one in ready), default=0)
            return (len(ready) == len(standings) and all(one.applied_index + entries >= newest for one in ready)) or None

        wait_for(near, lambda: f"not near: {[self.status_of(name) for name in self.running]}", seconds)

    def wait_founded(self, seconds: float = HANG_S) -> None:
        """Wait until all running nodes are ready, which means that bootstrap and any repair have finished."""
        for name in self.running:

            def ready(name: str = name) -> bool | None:
                standing = self.status_of(name)
                return True if standing is not None and standing.ready else None

            wait_for(ready, f"{name} is not ready", seconds)

    def call(self, method: str, target: str, body: bytes = b"", *, headers: Mapping[str, str] | None = None) -> Reply:
        """Send a request to the leader, following redirects and waiting for an election if necessary.

        A request is retried only if it definitely had no effect. Raise ``TimeoutError`` if no node accepts it.
        """
        deadline = time.monotonic() + HANG_S
        names = self.running
        name = names[0]
        while time.monotonic() < deadline:
            try:
                reply = self.client(name).request(method, target, body, headers)
            except ConnectionRefusedError:
                name = random.choice(names)
                continue
            if reply.status in (307, 308):
                name = self.named(reply.headers["location"])
            elif reply.status == 503 and reply.json.get("leader_url"):
                name = self.named(reply.json["leader_url"])
            elif reply.status == 503 and reply.json["outcome"] == "not_applied":
                time.sleep(0.02)
                name = random.choice(names)
            else:
                return reply
        raise TimeoutError(f"{method} {target}: nobody took it")

    def call_until_done(self, method: str, target: str, body: bytes = b"", *, headers: Mapping[str, str] | None = None) -> Reply:
        """Send an idempotent request like ``call``, but also retry after an unknown outcome."""
        deadline = time.monotonic() + HANG_S
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError, http.client.HTTPException):
                reply = self.call(method, target, body, headers=headers)
                if reply.status != 504:
                    return reply
        raise TimeoutError(f"{method} {target}: nobody knows what became of it")

    def named(self, url: str) -> str:
        """Return the name of the node that a URL points to."""
        found = re.match(r"http://127\.0\.0\.1:(\d+)", url)
        assert found, url
        return next(name for name, port in self.client_ports.items() if port == int(found[1]))

    # -- logs and files ------------------------------------------------------------------------------------------------
    def leaders_by_term(self) -> dict[int, set[str]]:
        """Return the leaders of each term according to the nodes' logs. R-1 allows only one per term."""
        leaders: dict[int, set[str]] = defaultdict(set)
        for name, node in self.nodes.items():
            for found in re.finditer(r" (?:standing|leader changed) term=(\d+) role=leader ", node.all_stderr):
                leaders[int(found[1])].add(name)
        return leaders

    def stored_log(self, name: str) -> contextlib.closing[AofLogStore]:
        """Open the log of a stopped node, for use in a ``with`` statement."""
        assert not self.nodes[name].running
        return contextlib.closing(AofLogStore.open(self.nodes[name].data / "log", monotonic_ns=time.monotonic_ns, node_id=name))

    def hard_state(self, name: str) -> HardState:
        """Return the term and vote stored on the disk of a stopped node."""
        with self.stored_log(name) as log:
            return log.hard_state

    def holders(self, value: bytes) -> list[str]:
        """Return the nodes whose log segments contain these bytes."""
        return [name for name in self.names if any(value in revealed(path.read_bytes()) for path in self.nodes[name].segments)]


_MAIN = "\nimport sys\nfrom ayder.__main__ import main\nsys.exit(main(sys.argv[1:]))\n"
