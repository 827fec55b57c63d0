"""Runs ``ledger.mjs``, which makes concurrent calls and checks their outcomes against what is stored."""

import json
import os
import subprocess
from contextlib import contextmanager

from tests.support.waiting import HANG_S
from tests.system.javascript.programs import HERE, installed


class Ledger:
    def __init__(self, process):
        self._process = process

    def wait_for(self, *counts):
        """Wait until each of the counts ``succeeded``, ``pipelined`` and ``cuts`` that is given has risen enough."""
        line = " ".join(counts) + "\n"
        self._process.stdin.write(line)
        self._process.stdin.flush()
        assert self._process.stdout.readline() == line, "a call has failed, or a count has not risen; see the standard error"

    def check(self):
        """Stop the calls, check their outcomes, and return the counts."""
        output, _ = self._process.communicate(timeout=HANG_S)
        assert self._process.returncode == 0, "an outcome is wrong; see the standard error"
        return json.loads(output)


@contextmanager
def running_ledger(url, token="dev", **variables):
    environment = os.environ | {"AYDER_URL": url, "AYDER_TOKEN": token} | {name: str(value) for name, value in variables.items()}
    command = [installed("node"), HERE / "ledger.mjs"]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Ledger(process)
        finally:
            process.kill()
