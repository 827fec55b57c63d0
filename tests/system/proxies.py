"""Runs a proxy with an adapted copy of its file in ``deploy/``."""

import subprocess
from contextlib import contextmanager

from tests.system.deploy_files import DEPLOY


def adapted(name, replacements):
    text = (DEPLOY / name).read_text()
    for before, after in replacements.items():
        assert before in text, before
        text = text.replace(before, after)
    return text


@contextmanager
def running(folder, command, environment=None):
    with (folder / "proxy.log").open("w") as log, subprocess.Popen(command, env=environment, stderr=log) as process:
        try:
            yield
        finally:
            process.kill()
