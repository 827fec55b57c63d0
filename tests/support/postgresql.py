"""A private PostgreSQL server from the system's packages, run as an unprivileged user on a Unix socket."""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

__all__ = ["postgresql", "programs"]

START_S = 60


def programs() -> Path | None:
    """Return the directory of ``initdb`` and ``postgres``, or ``None`` if PostgreSQL or ``psql`` is not installed."""
    packaged = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name), reverse=True)
    on_path = shutil.which("initdb")
    found = [path for path in (*packaged, *([Path(on_path).parent] if on_path else [])) if (path / "initdb").exists()]
    return found[0] if found and shutil.which("psql") else None


@contextlib.contextmanager
def postgresql(programs: Path) -> Iterator[dict[str, str]]:
    """Run a server and yield the environment that ``psql`` needs to reach it."""
    with tempfile.TemporaryDirectory(prefix="pg-", dir="/tmp") as name:  # a socket path is limited to 107 bytes
        user = {}
        if os.geteuid() == 0:  # initdb refuses to run as root
            nobody = pwd.getpwnam("nobody")
            user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            os.chown(name, nobody.pw_uid, nobody.pw_gid)
        data = f"{name}/data"
        initdb = [programs / "initdb", "-D", data, "--auth=trust", "--username=example", "--encoding=UTF8", "--no-sync"]
        subprocess.run(initdb, cwd=name, check=True, capture_output=True, timeout=START_S, **user)
        command = [programs / "postgres", "-D", data, "-k", name, "-c", "listen_addresses="]
        with open(f"{name}/log", "w+") as log, subprocess.Popen(command, cwd=name, stdout=log, stderr=log, **user) as server:
            try:
                reach = {"PGHOST": name, "PGUSER": "example", "PGDATABASE": "postgres"}
                await_server(server, reach, Path(log.name))
                yield reach
            finally:
                server.send_signal(signal.SIGQUIT)  # immediate shutdown, including child processes
                server.wait(START_S)


def await_server(server: subprocess.Popen[bytes], reach: dict[str, str], log: Path) -> None:
    deadline = time.monotonic() + START_S
    while subprocess.run(["psql", "-c", "SELECT 1"], env=os.environ | reach, capture_output=True, check=False).returncode:
        assert server.poll() is None and time.monotonic() < deadline, log.read_text()
        time.sleep(0.1)
