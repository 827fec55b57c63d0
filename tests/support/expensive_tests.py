"""A pytest plug-in that lists the tests which make the suite slow or fragile.

It lists unmarked tests that used more than a second of CPU time, and tests that took more than a third of their timeout. Neither
fails the run, because both depend on the machine.

``--cpu-times FILE`` records the CPU time of every test, with its fixtures and processes, and lists the costliest tests
and directories. A process counts for the test during which it is waited for, so the nodes of a module's fixture count for the
module's last test.
"""

import os
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.support.forked import Forked

MAX_CPU_S = 1.0
TIMEOUT_MARGIN = 3
_LISTED = 20
_EXEMPT = ("slow", "chaos", "soak")


def _cpu_s():
    """Return the CPU time of this process and of the child processes that it has waited for."""
    return time.process_time() + sum(os.times()[2:4]) + Forked.ended_cpu_s


_started_at = pytest.StashKey[float]()
_set_up_at = pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption("--cpu-times", type=Path, metavar="FILE", help="write the CPU time of each test to this file")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    item.stash[_set_up_at] = _cpu_s()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    item.stash[_started_at] = _cpu_s()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Attach the findings to the report, which is all that a parallel worker sends back."""
    report = yield
    if call.when == "call":
        cpu_s = _cpu_s() - item.stash[_started_at]
        if cpu_s > MAX_CPU_S and not any(item.get_closest_marker(name) for name in _EXEMPT):
            report.excessive_cpu_s = cpu_s
        if 0 < _timeout_s(item) < report.duration * TIMEOUT_MARGIN:
            report.near_timeout_s = report.duration
    elif call.when == "teardown":
        report.total_cpu_s = _cpu_s() - item.stash[_set_up_at]
    return report


def _timeout_s(item):
    if marker := item.get_closest_marker("timeout"):
        return marker.args[0]
    return float(item.config.getoption("timeout") or os.environ.get("PYTEST_TIMEOUT") or item.config.getini("timeout") or 0)


def _record_cpu_times(terminalreporter, path):
    reports = [report for reports in terminalreporter.stats.values() for report in reports if hasattr(report, "total_cpu_s")]
    reports.sort(key=lambda report: report.total_cpu_s, reverse=True)
    lines = [f"{report.total_cpu_s:7.2f}\t{report.nodeid.partition('@')[0]}\n" for report in reports]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(lines))
    terminalreporter.section(f"{sum(report.total_cpu_s for report in reports):.0f} s of CPU time, by test in {path}")
    terminalreporter.write("".join(lines[:_LISTED]))

    totals = Counter()
    for report in reports:
        totals[_directory(report)] += report.total_cpu_s
    terminalreporter.section("CPU time by directory")
    for directory, seconds in totals.most_common():
        terminalreporter.write_line(f"{seconds:7.0f}\t{directory}")


def _directory(report):
    """Return the package of a test, or its suite if it is a system test."""
    parts = Path(report.nodeid.partition("::")[0]).parent.parts
    depth = 3 if "system" in parts else 2
    return "/".join(parts[:depth])


def pytest_terminal_summary(terminalreporter, config):
    if path := config.getoption("cpu_times"):
        _record_cpu_times(terminalreporter, path)
    reports = [report for outcome in ("passed", "failed") for report in terminalreporter.stats.get(outcome, [])]
    for attribute, title in [
        ("excessive_cpu_s", "over a second of CPU time: make these tests cheaper, or mark them slow"),
        ("near_timeout_s", "over a third of the timeout: split these tests, or give them a longer timeout"),
    ]:
        found = sorted((getattr(report, attribute), report.nodeid) for report in reports if hasattr(report, attribute))
        if found:
            terminalreporter.section(title)
        for seconds, test_id in reversed(found):
            terminalreporter.write_line(f"{seconds:6.1f} s  {test_id.partition('@')[0]}")
