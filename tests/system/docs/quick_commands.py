"""Runs the fake machines' ``ayder`` commands in forks of one process, because importing takes most of a command's CPU time.

The stub on the path sends its arguments, environment, directory and standard streams to that process, and exits with the status
that comes back. ``ayder serve`` and the commands of another release start as usual.
"""

from __future__ import annotations

import importlib
import json
import os
import signal
import socket
import sys
import tempfile
from typing import TYPE_CHECKING

from ayder.cli.main import main
from tests.support.forked import Forked

if TYPE_CHECKING:
    from tests.system.docs.machines import Machines

_PRELOADED = (
    "ayder.cli.commands.admin.api",
    "ayder.cli.commands.admin.doctor",
    "ayder.cli.commands.admin.status",
    "ayder.cli.commands.data.consume",
    "ayder.node.offline.point_in_time",
)
_CLIENT = """
import json, os, socket, sys
server = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
server.connect(sys.argv[1])
socket.send_fds(server, [b"+"], [0, 1, 2])
server.sendall(json.dumps([sys.argv[2:], dict(os.environ), os.getcwd()]).encode() + b"\\n")
sys.exit((server.recv(1) or b"\\xff")[0])
"""
_STUB = """
if [ "$1" = serve ] || [ -e "$MACHINE_ROOT/opt/ayder/source" ]; then exec slow-ayder "$@"; fi
exec "{python}" -IS "{folder}/client.py" ADDRESS "$@"
"""


def use_quick_commands(machines: Machines) -> None:
    address = f"{machines.closing.enter_context(tempfile.TemporaryDirectory())}/socket"  # the test's own path may be too long
    (machines.folder / "client.py").write_text(_CLIENT)
    (machines.folder / "bin/ayder").rename(machines.folder / "bin/slow-ayder")
    machines.program("ayder", _STUB.replace("ADDRESS", address))
    with socket.create_server(address, family=socket.AF_UNIX) as listener, (machines.folder / "commands.log").open("wb") as log:
        command = [sys.executable, "-c", f"import {__name__} as commands; commands.serve()"]
        server = Forked(command, stdin=listener, stdout=log, stderr=log, env={})  # type: ignore[arg-type]
    machines.closing.callback(server.end)


def serve() -> None:
    """Accept commands on the listening socket that is standard input, for ever."""
    for name in _PRELOADED:
        importlib.import_module(name)
    listener = socket.socket(fileno=os.dup(0))
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        client, _ = listener.accept()
        if not os.fork():
            _run(client)
        client.close()


def _run(client: socket.socket) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    _, streams, _, _ = socket.recv_fds(client, 1, 3)
    arguments, environment, directory = json.loads(client.makefile().readline())
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.update(environment)
    os.chdir(directory)
    try:
        status = main(arguments)
    except SystemExit as exiting:
        status = int(exiting.code or 0)
    sys.stdout.flush()
    client.sendall(bytes([status]))
    os._exit(0)
