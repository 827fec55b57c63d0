"""A cluster as its operator and its applications see it."""

import re
import shlex
import threading
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from ayder.client import AyderError, Client
from tests.cli.conftest import Cli
from tests.http.scrapes import only, parse
from tests.support.waiting import HANG_S
from tests.system.cluster.local import Cluster


@dataclass
class Site:
    cluster: Cluster
    directory: Path
    cli: Cli
    on_exit: ExitStack

    @property
    def urls(self):
        return [self.cluster.advertised_url(name) for name in self.cluster.names]

    def client(self, timeout=HANG_S):
        return self.on_exit.enter_context(Client(self.urls, token="dev", timeout=timeout))

    def run(self, command):
        """Run a command line that begins with ``ayder``."""
        return self.cli(*shlex.split(command)[1:], "-s", ",".join(self.urls))

    def configure(self, setting, value):
        """Add a setting to each running node's configuration file."""
        section, key = setting.split(".")
        for name in self.cluster.names:
            path = self.directory / name / "ayder.toml"
            others = re.sub(rf"\[{section}\]\n{key} = .*\n", "", path.read_text())
            path.write_text(f"{others}[{section}]\n{key} = {value}\n")

    def metrics(self):
        return self.cluster.client(self.cluster.wait_leader()).request("GET", "/metrics").body

    def ratio(self, resource):
        return only(parse(self.metrics()), "ayder_limit_use_ratio", resource=resource)

    def warnings(self):
        """Return the leader's warnings, except about slow disks and links, which a busy test machine can cause."""
        warnings = self.cluster.client(self.cluster.wait_leader()).request("GET", "/ready").json["warnings"]
        return [warning for warning in warnings if "much slower than" not in warning]

    def term(self):
        return self.cluster.status_of(self.cluster.wait_leader()).term


class Retrier:
    """Calls ``write(0)``, ``write(1)`` and so on, and repeats each call until it succeeds. In a ``with`` block, a thread does."""

    def __init__(self, write, *, pause_s=0.0):
        self.acknowledged = 0
        self.rejections = []
        self.rejections_in_a_row = 0
        self.stop_at = None
        """The number of acknowledged writes at which the thread ends."""
        self._write = write
        self._pause_s = pause_s
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def attempt(self):
        try:
            self._write(self.acknowledged)
        except AyderError as error:
            if error.code not in ("", "commit_timeout", "no_quorum", "not_leader"):  # these come from a slow machine
                self.rejections.append(error)
                self.rejections_in_a_row += 1
            self._stopping.wait(0.1)
        else:
            self.acknowledged += 1
            self.rejections_in_a_row = 0

    def _run(self):
        while not self._stopping.wait(self._pause_s) and (self.stop_at is None or self.acknowledged < self.stop_at):
            self.attempt()

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_exception):
        self._stopping.set()
        self._thread.join()
