"""Runs a development cluster on loopback, with one child process per node.

A node that is killed, or that fails after running for a while, is restarted: nodes exit when their disk fails (ADR 0006) and
repair themselves at the next start. A node that is stopped with SIGTERM stays down.

No child is left when ``LocalCluster.run`` returns or raises, and every wait for a stopping child is bounded. Children run in
their own sessions, so they receive each signal once, from this process and not from the terminal. If this process is killed,
their standard input closes and they stop by themselves (``runtime/stdin_watch.py``).
"""

from __future__ import annotations

import errno
import json
import os
import shlex
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence

import attrs
import trio

from ayder.config.launch import module_command
from ayder.config.settings import MemberConfig
from ayder.runtime import executable

HOST = "127.0.0.1"
STOP_WITH_STDIN = "--stop-with-stdin"
"""The ``ayder serve`` flag that stops the node when its standard input closes."""
STOP_TIMEOUT_S = 30.0
"""Seconds that a child gets to stop before it is killed."""
PROGRESS_INTERVAL_S = 10.0
"""Seconds between the messages about a node that is still starting."""
MIN_UPTIME_S = 3.0
"""A child that fails within this many seconds of starting is not restarted, because it would fail again."""
FIRST_PAUSE_S = 1.0
"""The first pause, in seconds, of the exponential backoff for restarting a child that was killed soon after it started."""
MAX_PAUSE_S = 30.0

_POLL_S = 0.05
_TAIL_BYTES = 2_000
_TAIL_LINES = 5
_CLEAN_STATUSES = {0, -signal.SIGINT, -signal.SIGTERM, 130}  # a node exits with 130 after a KeyboardInterrupt


@attrs.frozen
class LocalNode:
    """One node's entry in ``cluster.nodes``, the command that starts it, and the path of its log file."""

    member: MemberConfig
    command: tuple[str, ...]
    log_path: str


def local_members(count: int, base_port: int) -> list[MemberConfig]:
    """Return ``count`` loopback members with peer ports ``base_port``, ``base_port + 2``, and so on.

    Each client port is one above the peer port. Raises ``ValueError`` if a port is out of range.
    """
    return [MemberConfig(id=f"node-{number + 1}", host=HOST, raft_port=base_port + 2 * number) for number in range(count)]


def members_for_clients(count: int, port: int) -> list[MemberConfig]:
    """Return ``count`` loopback members with consecutive client ports from ``port``, followed by their peer ports.

    Raises ``ValueError`` if a port is out of range.
    """
    return [
        MemberConfig(id=f"node-{at + 1}", host=HOST, raft_port=port + count + at, http_url=f"http://{HOST}:{port + at}")
        for at in range(count)
    ]


def serve_flags(member: MemberConfig, members: Sequence[MemberConfig], data_dir: str) -> list[str]:
    """Return the ``ayder serve`` flags for this member. They override the configuration file and the environment."""
    host, port = member.client_address
    settings = {"raft.node_id": member.id, "cluster.nodes": json.dumps([attrs.asdict(peer) for peer in members])}
    flags = ["--bind", f"{host}:{port}", "--data", os.path.join(data_dir, member.id)]
    return [*flags, *(part for path, value in settings.items() for part in ("--set", f"{path}={value}"))]


def local_nodes(members: Sequence[MemberConfig], data_dir: str, more_flags: Sequence[str] = ()) -> list[LocalNode]:
    serve = (*module_command("ayder"), "serve")
    return [
        LocalNode(
            member, (*serve, *serve_flags(member, members, data_dir), *more_flags), os.path.join(data_dir, f"{member.id}.log")
        )
        for member in members
    ]


@attrs.define(eq=False)
class LocalCluster:
    """Supervises the node processes. ``say`` prints a line, and ``announcement`` is printed once the nodes listen."""

    nodes: Sequence[LocalNode]
    say: Callable[[str], None]
    announcement: Sequence[str] = ()
    stop_requested: bool = attrs.field(default=False, init=False)
    failed: bool = attrs.field(default=False, init=False)
    _stopping: trio.Event = attrs.field(factory=trio.Event, init=False)
    processes: dict[str, trio.Process] = attrs.field(factory=dict, init=False)
    """Every child that was started, by node id."""

    async def run(self) -> int:
        """Run until all children have exited, forwarding SIGINT and SIGTERM to them, and SIGHUP as SIGTERM.

        Returns the exit status: 0 if all stopped on request, 1 if all exited by themselves or one failed to stop cleanly.
        Raises ``OSError``, leaving no child running, if a child cannot be started or its port is in use.
        """
        for node in self.nodes:
            await _require_free_ports(node.member)
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
            try:
                async with trio.open_nursery() as nursery:
                    for node in self.nodes:
                        self.processes[node.member.id] = await _start(node)
                    nursery.start_soon(self._forward, signals, nursery)
                    nursery.start_soon(self._announce)
                    async with trio.open_nursery() as watchers:
                        for node in self.nodes:
                            watchers.start_soon(self._watch, node)
                    nursery.cancel_scope.cancel()
            finally:  # children are left only after an error
                for number in (signal.SIGTERM, signal.SIGKILL):
                    self._signal_all(number)
                    with trio.move_on_after(STOP_TIMEOUT_S, shield=True):
                        for process in self.processes.values():
                            await process.wait()
        return 1 if self.failed or not self.stop_requested else 0

    @property
    def running(self) -> list[str]:
        return [node_id for node_id, process in self.processes.items() if process.returncode is None]

    async def _forward(self, signals: AsyncIterator[int], nursery: trio.Nursery) -> None:
        async for number in signals:
            if executable.is_forwarded_copy(number):
                continue
            if not self.stop_requested:
                self.say(f"{signal.Signals(number).name}: stopping {', '.join(self.running)}")
                nursery.start_soon(self._kill_late)
            self.stop_requested = True
            self._stopping.set()
            self._signal_all(signal.SIGTERM if number == signal.SIGHUP else number)

    async def _kill_late(self) -> None:
        await trio.sleep(STOP_TIMEOUT_S)
        self.say(f"{', '.join(self.running)} did not stop within {STOP_TIMEOUT_S:g} s: killed")
        self._signal_all(signal.SIGKILL)

    async def _announce(self) -> None:
        # Scripts take the announcement as the signal to begin, so it must not come early, however slow the machine is.
        for node in self.nodes:
            while not await self._has_started(node.member):
                self.say(f"{node.member.id} is still starting; see {node.log_path}")
        for line in self.announcement:
            self.say(line)

    async def _has_started(self, member: MemberConfig) -> bool:
        """Return whether the node accepts client connections, or its process exits, within ``PROGRESS_INTERVAL_S``."""
        with trio.move_on_after(PROGRESS_INTERVAL_S):
            while member.id in self.running:
                if await _accepts(*member.client_address):
                    break
                await trio.sleep(_POLL_S)
            return True
        return False

    async def _watch(self, node: LocalNode) -> None:
        pause_s = 0.0
        while True:
            began = trio.current_time()
            status = await self.processes[node.member.id].wait()
            was_stable = trio.current_time() - began >= MIN_UPTIME_S
            failed_at_start = status > 0 and not was_stable
            if self.stop_requested or status in _CLEAN_STATUSES or failed_at_start:
                break
            pause_s = 0.0 if was_stable else min(2 * pause_s or FIRST_PAUSE_S, MAX_PAUSE_S)
            self.say(f"{node.member.id} {_describe_exit(status)}; restarting it{f' in {pause_s:g} s' if pause_s else ''}")
            if status > 0:
                await self._show_last_lines(node)
            with trio.move_on_after(pause_s):
                await self._stopping.wait()
                return
            await self._start_again(node)
        await self._report(node, status)

    async def _start_again(self, node: LocalNode) -> None:
        self.processes[node.member.id] = process = await _start(node)
        if self.stop_requested:  # while the process was starting
            process.send_signal(signal.SIGTERM)

    async def _report(self, node: LocalNode, status: int) -> None:
        if self.stop_requested:
            self.failed |= status not in _CLEAN_STATUSES
            self.say(f"{node.member.id} stopped" if status in _CLEAN_STATUSES else f"{node.member.id} {_describe_exit(status)}")
            return
        left = self.running
        others = f"still running: {', '.join(left)}" if left else "no node is left"
        self.say(f"{node.member.id} {_describe_exit(status)}; {others}")
        if status > 0:
            await self._show_last_lines(node)
        if left:
            self.say(f"  to start it again: {shlex.join(node.command)}")

    async def _show_last_lines(self, node: LocalNode) -> None:
        for line in await trio.to_thread.run_sync(_last_lines, node.log_path):
            self.say(f"  {line}")

    def _signal_all(self, number: int) -> None:
        for node_id in self.running:
            self.processes[node_id].send_signal(number)


async def _start(node: LocalNode) -> trio.Process:
    log = await trio.to_thread.run_sync(_open_log, node.log_path)
    try:
        return await trio.lowlevel.open_process(
            (*node.command, STOP_WITH_STDIN),  # the pipe closes when this process exits
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            env=executable.own_environment(),
        )
    finally:
        os.close(log)


def _open_log(path: str) -> int:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)  # the output may contain the generated token


def _last_lines(path: str) -> list[str]:
    with open(path, "rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
        return file.read().decode(errors="replace").splitlines()[-_TAIL_LINES:]


async def _require_free_ports(member: MemberConfig) -> None:
    for host, port in (member.client_address, (member.host, member.raft_port)):
        if await _accepts(host, port):
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE), f"{host}:{port}")


async def _accepts(host: str, port: int) -> bool:
    try:
        stream = await trio.open_tcp_stream(host, port)
    except OSError:
        return False
    await stream.aclose()
    return True


def _describe_exit(status: int) -> str:
    return f"was terminated by {signal.Signals(-status).name}" if status < 0 else f"exited with status {status}"
