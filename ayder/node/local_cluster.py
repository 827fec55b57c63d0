"""Runs a cluster on this machine for trying things out: one child process for each node, all on loopback.

Owns: the list of nodes, their processes and log files. Must not know: what a node does, or its settings beyond the flags it is
given. A node that was killed, or ended by itself after it had run, is started again: it stops when its disk fails (ADR 0006), and
repairs itself at its next start. One that was told to stop (SIGTERM) stays down.

Invariants: when ``LocalCluster.run`` returns or raises, no child is left; a child gets each signal once, from here, because its
session is not that of the terminal; every wait for a child that was told to stop is bounded. When this process is killed, the
pipes to its children end, and they stop by themselves (``lifeline.py``).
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

__all__ = ["LocalCluster", "LocalNode", "local_members", "local_nodes", "members_for_clients", "serve_flags"]

HOST = "127.0.0.1"
STOP_WITH_STDIN = "--stop-with-stdin"
"""The flag of ``ayder serve``."""
STOP_TIMEOUT_S = 30.0
"""A child that has not ended this long after it was told to stop is killed."""
SERVE_TIMEOUT_S = 10.0
"""The announcement waits this long for nodes to listen."""
RAN_S = 3.0
"""A child that failed sooner after its start is not started again: it would fail again."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 30.0
"""Before one is started again that was killed so soon: twice as long each time."""

_POLL_S = 0.05
_TAIL_BYTES = 2_000
_TAIL_LINES = 5
_CLEAN_STATUSES = {0, -signal.SIGINT, -signal.SIGTERM, 130}


@attrs.frozen
class LocalNode:
    """A node: its entry in ``cluster.nodes``, the command that runs it alone, and the file for its output."""

    member: MemberConfig
    command: tuple[str, ...]
    log_path: str


def local_members(count: int, base_port: int) -> list[MemberConfig]:
    """``node-1`` … on loopback: peers on ``base_port``, + 2, + 4 …, clients one above. Raises ``ValueError`` for other ports."""
    return [MemberConfig(id=f"node-{number + 1}", host=HOST, raft_port=base_port + 2 * number) for number in range(count)]


def members_for_clients(count: int, port: int) -> list[MemberConfig]:
    """``node-1`` … on loopback: clients on ``port``, + 1, + 2 …, peers on those that follow. Raises ``ValueError`` for others."""
    return [
        MemberConfig(id=f"node-{at + 1}", host=HOST, raft_port=port + count + at, http_url=f"http://{HOST}:{port + at}")
        for at in range(count)
    ]


def serve_flags(member: MemberConfig, members: Sequence[MemberConfig], data_dir: str) -> list[str]:
    """The flags with which ``ayder serve`` runs this member. They override every other source of settings."""
    host, port = member.client_address
    settings = {"raft.node_id": member.id, "cluster.nodes": json.dumps([attrs.asdict(one) for one in members])}
    flags = ["--bind", f"{host}:{port}", "--data", os.path.join(data_dir, member.id)]
    return [*flags, *(part for path, value in settings.items() for part in ("--set", f"{path}={value}"))]


def local_nodes(members: Sequence[MemberConfig], data_dir: str, more_flags: Sequence[str] = ()) -> list[LocalNode]:
    """A ``LocalNode`` for each member; ``more_flags`` are added to every command."""
    serve = (*module_command("ayder"), "serve")
    return [
        LocalNode(
            member,
            (*serve, *serve_flags(member, members, data_dir), *more_flags),
            os.path.join(data_dir, f"{member.id}.log"),
        )
        for member in members
    ]


@attrs.define(eq=False)
class LocalCluster:
    """The processes of a cluster. ``say`` prints a line; ``announcement`` is printed once the nodes listen."""

    nodes: Sequence[LocalNode]
    say: Callable[[str], None]
    announcement: Sequence[str] = ()
    told_to_stop: bool = attrs.field(default=False, init=False)
    failed: bool = attrs.field(default=False, init=False)
    _stopping: trio.Event = attrs.field(factory=trio.Event, init=False)
    processes: dict[str, trio.Process] = attrs.field(factory=dict, init=False)
    """Every child that was started, by node id."""

    async def run(self) -> int:
        """Run until all children have ended; SIGINT and SIGTERM are forwarded to them, SIGHUP as SIGTERM.

        Returns the exit status: 0 when all stopped as told, 1 when all ended by themselves or one failed to stop. Raises
        ``OSError``, with no child left, when one cannot be started or another process listens on its port.
        """
        for node in self.nodes:
            await _demand_free_ports(node.member)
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
                self._signal_all(signal.SIGTERM)
                with trio.move_on_after(STOP_TIMEOUT_S, shield=True):
                    await self._wait_all()
                self._signal_all(signal.SIGKILL)
                with trio.move_on_after(STOP_TIMEOUT_S, shield=True):
                    await self._wait_all()
        return 1 if self.failed or not self.told_to_stop else 0

    @property
    def running(self) -> list[str]:
        """The ids of the nodes whose process runs."""
        return [node_id for node_id, process in self.processes.items() if process.returncode is None]

    async def _forward(self, signals: AsyncIterator[int], nursery: trio.Nursery) -> None:
        async for number in signals:
            if not self.told_to_stop:
                self.say(f"{signal.Signals(number).name}: stopping {', '.join(self.running)}")
                nursery.start_soon(self._kill_late)
            self.told_to_stop = True
            self._stopping.set()
            self._signal_all(signal.SIGTERM if number == signal.SIGHUP else number)

    async def _kill_late(self) -> None:
        await trio.sleep(STOP_TIMEOUT_S)
        self.say(f"{', '.join(self.running)} did not stop within {STOP_TIMEOUT_S:g} s: killed")
        self._signal_all(signal.SIGKILL)

    async def _announce(self) -> None:
        with trio.move_on_after(SERVE_TIMEOUT_S):
            for node in self.nodes:
                await self._listens(node.member)
        for line in self.announcement:
            self.say(line)

    async def _listens(self, member: MemberConfig) -> None:
        """Wait until clients can connect to the node, or its process has ended."""
        while member.id in self.running:
            if await _accepts(*member.client_address):
                return
            await trio.sleep(_POLL_S)

    async def _watch(self, node: LocalNode) -> None:
        pause_s = 0.0
        while True:
            began = trio.current_time()
            status = await self.processes[node.member.id].wait()
            ran = trio.current_time() - began >= RAN_S
            if self.told_to_stop or status in _CLEAN_STATUSES or (status > 0 and not ran):
                break
            pause_s = 0.0 if ran else min(2 * pause_s or FIRST_PAUSE_S, LONGEST_PAUSE_S)
            self.say(f"{node.member.id} {_ended(status)} and is started again{f' in {pause_s:g} s' if pause_s else ''}")
            if status > 0:
                await self._show_last_lines(node)
            with trio.move_on_after(pause_s):
                await self._stopping.wait()
                return
            await self._start_again(node)
        await self._report(node, status)

    async def _start_again(self, node: LocalNode) -> None:
        self.processes[node.member.id] = process = await _start(node)
        if self.told_to_stop:  # while the process was starting
            process.send_signal(signal.SIGTERM)

    async def _report(self, node: LocalNode, status: int) -> None:
        if self.told_to_stop:
            self.failed |= status not in _CLEAN_STATUSES
            self.say(f"{node.member.id} stopped" if status in _CLEAN_STATUSES else f"{node.member.id} {_ended(status)}")
            return
        left = self.running
        others = f"the others go on: {', '.join(left)}" if left else "no node is left"
        self.say(f"{node.member.id} {_ended(status)}; {others}")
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

    async def _wait_all(self) -> None:
        for process in self.processes.values():
            await process.wait()


async def _start(node: LocalNode) -> trio.Process:
    log = await trio.to_thread.run_sync(_open_log, node.log_path)
    try:
        return await trio.lowlevel.open_process(
            (*node.command, STOP_WITH_STDIN),  # the pipe ends with this process
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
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


async def _demand_free_ports(member: MemberConfig) -> None:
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


def _ended(status: int) -> str:
    return f"was ended by {signal.Signals(-status).name}" if status < 0 else f"ended with status {status}"
