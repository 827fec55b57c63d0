"""Prepares each deployment once, and runs each cell on a copy of it.

All the nodes of a cell share one forked process and run in virtual time. They cannot run in the test's process, because reading a
truncated LMDB file raises SIGBUS. After such a crash, the nodes start again in a new process.
"""

import gc
import logging
import multiprocessing
import os
import shutil
import tempfile
import traceback
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from ayder.cli.commands.local.serve import _causes_in
from ayder.config.settings import LoggingConfig
from ayder.node.monitoring.logs import set_up_logging
from tests.support import contained_failures
from tests.support.clocks import Clocks
from tests.support.forked import Forked
from tests.support.in_process_cluster import node_names, peer_ports
from tests.support.node_time import NodeTime
from tests.system.damage.contents import age
from tests.system.damage.deployment import Deployment
from tests.system.damage.table import SCOPES
from tests.system.damage.trial import Trial

DEPLOYMENTS = ("standalone", "cluster", "converted")
MAPPED_KINDS = ("lmdb", "kv_lock")
TIMEOUT_S = 150


class Failed(Exception):
    """A cell broke a rule. The message is one line, and a note has the traceback."""


class Crashed(Failed):
    """A signal killed the nodes' process."""


class Runner:
    def __init__(self, directory, *, shows_logs):
        self._directory = directory
        self._shows_logs = shows_logs
        self._prepared = {}
        self._processes = multiprocessing.get_context("forkserver")
        self._processes.set_forkserver_preload([__name__, "ayder.storage.aof", "encodings.idna"])

    def prepared(self, name):
        """Return one of ``DEPLOYMENTS``, aged and stopped, and its contents."""
        if name not in self._prepared:
            ports = peer_ports(node_names(1 if name == "standalone" else 3))
            deployment = Deployment(self._directory / name, ports, is_converted=name == "converted")
            self._prepared[name] = (deployment, self._in_child(age, deployment, shows_logs=False))
        return self._prepared[name]

    def run(self, cell):
        """Return a cell's outcome. Raises ``Failed``."""
        original, contents = self.prepared(cell.deployment)
        deployment = replace(original, disks=self._directory / "cell")
        shutil.rmtree(deployment.disks, ignore_errors=True)
        shutil.copytree(original.disks, deployment.disks)
        allowed_crashes = SCOPES[cell.scope] if cell.kind in MAPPED_KINDS else 0
        crashes = 0
        while True:
            try:
                return self._in_child(_run_cell, cell, deployment, contents, crashes > 0, shows_logs=self._shows_logs)
            except Crashed:
                crashes += 1
                if crashes > allowed_crashes:
                    raise

    def _in_child(self, function, *args, shows_logs):
        receiver, sender = self._processes.Pipe(duplex=False)
        child = self._processes.Process(target=_child_main, args=(sender, shows_logs, function, *args))
        with sender:
            child.start()
        try:
            if not receiver.poll(TIMEOUT_S):
                raise Failed("the nodes' process hangs")
            result, cpu_s = receiver.recv()
            Forked.ended_cpu_s += cpu_s  # the system charges it to the fork server, and not to this process
        except EOFError:
            child.join()
            result = Crashed(f"the nodes' process was killed by signal {-child.exitcode}")
        finally:
            receiver.close()
            child.kill()
            child.join()
        if isinstance(result, Failed):
            raise result
        return result


@contextmanager
def open_runner(*, shows_logs=False):
    """Yield a runner. Its files are in memory if possible, because most of a cell's time would otherwise go into syncs."""
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None) as directory:
        yield Runner(Path(directory), shows_logs=shows_logs)


async def _run_cell(cell, deployment, contents, is_damaged):
    with pytest.MonkeyPatch.context() as monkeypatch:
        return await Trial(cell, deployment, contents, monkeypatch).run(is_damaged=is_damaged)


def _child_main(sender, shows_logs, function, *args):
    gc.disable()  # the process is short-lived, and a collection would copy all the pages that it shares
    if shows_logs:
        set_up_logging(LoggingConfig())
    else:
        logging.getLogger().addHandler(logging.NullHandler())
    monkeypatch = pytest.MonkeyPatch()
    time = NodeTime(monkeypatch)
    Clocks().use(monkeypatch)  # they stand still, so that no segment becomes old enough to be packed
    try:
        with time.during_test(is_real=False), contained_failures.checked(is_expected=False):
            result = trio.run(function, *args, clock=time.virtual)
    except Exception as error:
        cause = _causes_in(error)[0]
        result = Failed(str(cause) if isinstance(cause, AssertionError) else repr(cause))
        result.add_note("".join(traceback.format_exception(cause)))
    sender.send((result, sum(os.times()[:4])))
