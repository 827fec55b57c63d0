"""A private PostgreSQL server from the path or the system's packages, run as an unprivileged user on a Unix socket."""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.support.waiting import HANG_S, wait_for

__all__ = ["PostgreSQL", "postgresql", "programs"]


def programs() -> Path | None:
    """Return the directory of ``initdb`` and ``postgres``, or ``None`` if PostgreSQL or ``psql`` is not installed.

    A server on the path is preferred to the newest packaged one.
    """
    packaged = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name), reverse=True)
    on_path = shutil.which("initdb")
    candidates = [Path(on_path).resolve().parent, *packaged] if on_path else packaged
    found = [path for path in candidates if (path / "initdb").exists() and (path / "postgres").exists()]
    return found[0] if found and shutil.which("psql") else None


class PostgreSQL:
    """A server that can be started repeatedly on the data in ``directory``."""

    def __init__(self, programs: Path, directory: Path, **settings: str) -> None:
        self.environment = {"PGHOST": str(directory), "PGPORT": "5432", "PGUSER": "example", "PGDATABASE": "postgres"}
        """The variables with which a client reaches the server."""
        self.log = directory / "log"
        self._programs = programs
        self._directory = directory
        self._settings = [f"--{name}={value}" for name, value in settings.items()]
        self._options = {"cwd": directory, "env": os.environ | self.environment}
        self._process: subprocess.Popen[bytes] | None = None
        if os.geteuid() == 0:  # initdb refuses to run as root
            nobody = pwd.getpwnam("nobody")
            self._options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            os.chown(directory, nobody.pw_uid, nobody.pw_gid)
        initdb = [programs / "initdb", "-D", "data", "--auth=trust", "--username=example", "--encoding=UTF8", "--no-sync"]
        subprocess.run(initdb, check=True, capture_output=True, timeout=HANG_S, **self._options)

    @property
    def pid(self) -> int:
        return self._process.pid

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        command = [self._programs / "postgres", "-D", "data", "-k", self._directory, "-c", "listen_addresses=", "-c", "fsync=off"]
        with self.log.open("ab") as output:
            self._process = subprocess.Popen(command + self._settings, stdout=output, stderr=output, **self._options)

        def is_ready() -> bool:
            assert self._process.poll() is None, self.log.read_text()
            return subprocess.run([self._programs / "pg_isready", "--quiet"], **self._options).returncode == 0

        wait_for(is_ready, self.log.read_text)

    def stop(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGQUIT)  # immediate shutdown, including child processes
            self._process.wait(HANG_S)


@contextlib.contextmanager
def postgresql(programs: Path, **settings: str) -> Iterator[PostgreSQL]:
    """Run a server in a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="pg-", dir="/tmp") as name:  # a socket path is limited to 107 bytes
        server = PostgreSQL(programs, Path(name), **settings)
        try:
            server.start()
            yield server
        finally:
            server.stop()
