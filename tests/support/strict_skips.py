"""A pytest plug-in that fails the run if a test was skipped for a reason that is not listed here.

A test skips when a program that it needs is missing, so a failed installation would otherwise look like success.
``TEST_STRICT_SKIPS=1`` turns the check on, and ``make soak`` sets it.
"""

import os

import pytest

ALLOWED = {
    "PySpark is not installed": "It needs Java and 700 MB of packages, so `make test-spark` runs these tests.",
    "tofu is not installed": "OpenTofu's AWS provider has to be downloaded by hand. Other clients test the same operations.",
    "kubernetes-validate is not installed": "It is not a pinned development tool. Other tests check the same manifests.",
    "the Kubernetes control plane is not installed": "Its programs are large. A faster test checks the same rules in the files.",
    "no ARM64 Python": "It comes from Debian's packages. `make constraints` checks the ARM64 wheels on any machine.",
    "qemu-aarch64 is not installed": "Only the ARM64 node needs it. Golden files fix the formats for every machine.",
    "LogStore, because it lacks": "The conformance tests of an optional protocol apply only to the stores that have it.",
    "the release does not have this example": "An example that is new in this release has no earlier version to run.",
    "a prefix of a key that does not fit in the URL": "Plain HTTP cannot send that key. The clients' cases cover it.",
    "the store does not survive a restart": "A member's log in memory has nothing to reopen.",
    "the page cache is the disk": "The test does not apply if the temporary directory is in memory.",
    "a first election needed a second term": "By chance, the cluster did not reach the state that the test is about.",
    "somebody set the clock of this machine": "The nodes are then right to warn, and the test expects no warning.",
}
"""A part of each allowed skip message, and why a release may do without those tests."""


def pytest_configure(config):
    is_parallel_worker = hasattr(config, "workerinput")  # it sends its reports to the main process
    if os.environ.get("TEST_STRICT_SKIPS") == "1" and not is_parallel_worker:
        config.pluginmanager.register(_StrictSkips())


class _StrictSkips:
    def __init__(self):
        self.unlisted = set()

    def pytest_runtest_logreport(self, report):
        if report.skipped and not hasattr(report, "wasxfail"):
            _path, _line, message = report.longrepr
            if not any(allowed in message for allowed in ALLOWED):
                self.unlisted.add(message.removeprefix("Skipped: "))

    def pytest_collectreport(self, report):
        self.pytest_runtest_logreport(report)

    def pytest_sessionfinish(self, session):
        if self.unlisted and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_unconfigure(self, config):
        """Print the verdict last, with the number of failed tests, because ``make soak`` shows only the last line."""
        if self.unlisted:
            reporter = config.pluginmanager.get_plugin("terminalreporter")
            failed = sum(len(reporter.stats.get(outcome, ())) for outcome in ("failed", "error"))
            reporter.write_line(f"{failed} failed; skips that strict_skips.py does not allow: {'; '.join(sorted(self.unlisted))}")
