"""A pytest plug-in that prints each failure when it happens. Pytest itself waits for the end of the run, which may take an hour.

``TEST_EARLY_FAILURES=1`` turns it on, and ``make soak`` sets it.
"""

import os

import pytest


def pytest_configure(config):
    is_parallel_worker = hasattr(config, "workerinput")  # it sends its reports to the main process
    if os.environ.get("TEST_EARLY_FAILURES") == "1" and not is_parallel_worker:
        config.pluginmanager.register(_EarlyFailures(config))


class _EarlyFailures:
    def __init__(self, config):
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report):
        if report.failed:
            reporter = self._config.pluginmanager.get_plugin("terminalreporter")
            reporter.write(f"\nFAILING {report.nodeid}\n{report.longreprtext}\n", flush=True)
