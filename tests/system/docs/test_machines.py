"""The fake machines stop even after a page's script was killed."""

import os
import signal
from threading import Event

import pytest

from tests.support.waiting import HANG_S
from tests.system.docs.machines import Machines


@pytest.mark.slow
def test_a_reply_to_a_killed_script_does_not_block(tmp_path):
    has_ended = Event()

    def kill_script(_machine, words):
        os.killpg(int(words[0]), signal.SIGKILL)
        has_ended.wait(HANG_S)
        return 0

    with Machines(tmp_path) as machines:
        machines.program_here("kill-script", kill_script)
        assert machines.run("kill-script $$").returncode == -signal.SIGKILL
        has_ended.set()
        assert machines.run("ssh node-1 systemctl daemon-reload").returncode == 0
