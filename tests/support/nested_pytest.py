"""Runs pytest in a process of its own, to test a plug-in."""

import os
import subprocess
import sys

from tests.support.releases import ROOT


def run_pytest(directory, plugin, *arguments, seed=""):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTHONPATH": str(ROOT), "TEST_SEED": seed, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    plugins = [f"-p{name}" for name in (plugin, "pytest_trio.plugin", "pytest_timeout", "xdist.plugin")]
    command = [sys.executable, "-m", "pytest", "-q", *plugins, "-o", "trio_mode=true", *arguments]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=True).stdout
