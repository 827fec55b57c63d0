"""A pytest plug-in that lists the tests which make the suite slow or fragile.

It lists unmarked tests that used more than a second of CPU time, and tests that took more than a third of their timeout. Neither
fails the run, because both depend on the machine.
"""

import os

import pytest

MAX_CPU_S = 1.0
TIMEOUT_MARGIN = 3
_EXEMPT = ("slow", "chaos", "soak")


def _cpu_s():
    """Return the CPU time of this process and of the child processes that it has waited for."""
    return sum(os.times()[:4])


_started_at = pytest.StashKey[float]()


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
    return report


def _timeout_s(item):
    if marker := item.get_closest_marker("timeout"):
        return marker.args[0]
    return float(item.config.getoption("timeout") or os.environ.get("PYTEST_TIMEOUT") or item.config.getini("timeout") or 0)


def pytest_terminal_summary(terminalreporter):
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
