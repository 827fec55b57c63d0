"""A pytest plug-in with which a long run stops at a given time, and a later run continues it.

``TEST_PROGRESS=FILE`` turns it on. The outcome of each test is appended to that file, and the tests that have passed before are
left out. No test starts after the Unix time ``TEST_STOP_AT``. ``make soak`` sets both variables.
"""

import os
import time
from pathlib import Path

import pytest


class Progress:
    """The outcomes so far, and the time at which to stop. Without a path, nothing is remembered."""

    def __init__(self, path=None, stop_at=float("inf")):
        self.path = path
        self.stop_at = stop_at
        lines = path.read_text().splitlines() if path and path.exists() else []
        self.passed = {line.removeprefix("passed ") for line in lines if line.startswith("passed ")}
        self.failures = sum(line.startswith("failed ") for line in lines)

    @classmethod
    def from_environment(cls):
        """Also remove the variables, because some tests start a pytest of their own."""
        name = os.environ.pop("TEST_PROGRESS", None)
        return cls(Path(name) if name else None, float(os.environ.pop("TEST_STOP_AT", "inf")))

    def environment(self):
        return {"TEST_PROGRESS": str(self.path), "TEST_STOP_AT": str(self.stop_at)} if self.path else {}

    def is_time_up(self):
        return time.time() >= self.stop_at

    def add(self, outcome, name):
        if self.path:
            with self.path.open("a") as file:
                file.write(f"{outcome} {name}\n")


def pytest_configure(config):
    if "TEST_PROGRESS" not in os.environ:
        return
    config.pluginmanager.register(_NothingLeft(Progress(Path(os.environ["TEST_PROGRESS"]))))
    starts_workers = getattr(config.option, "numprocesses", 0) and not hasattr(config, "workerinput")
    if not starts_workers:
        config.pluginmanager.register(_Resuming(Progress.from_environment()))


def _name(item):
    """Unlike ``item.nodeid``, this is the same with and without parallel workers."""
    return f"{item.parent.nodeid}::{item.name}"


class _NothingLeft:
    """Lets a run without tests succeed, if that is because they have all passed."""

    def __init__(self, progress):
        self._progress = progress

    @pytest.hookimpl(tryfirst=True)  # other plug-ins may turn a success into a failure
    def pytest_sessionfinish(self, session):
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._progress.passed:
            session.exitstatus = pytest.ExitCode.OK


class _Resuming:
    def __init__(self, progress):
        self._progress = progress
        self._running = ""
        self._has_passed = True

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, items):
        yield  # sampling and shuffling must see all tests, or they would choose differently in each run
        items[:] = [item for item in items if _name(item) not in self._progress.passed]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item):
        if self._progress.is_time_up():
            return True  # this tells pytest that the test has been handled
        self._running = _name(item)
        self._has_passed = True
        return None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self):
        """A nursery wraps the interruption in a group, which pytest would report as a failure of the test."""
        try:
            return (yield)
        except BaseExceptionGroup as group:
            if group.subgroup(KeyboardInterrupt):
                raise KeyboardInterrupt from group
            raise

    def pytest_runtest_logreport(self, report):
        self._has_passed &= report.passed
        if report.failed:
            self._progress.add("failed", self._running)
        elif report.when == "teardown" and self._has_passed:
            self._progress.add("passed", self._running)
