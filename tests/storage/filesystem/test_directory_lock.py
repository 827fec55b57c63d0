"""The directory lock excludes a second node and is released when its holder dies."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ayder.storage.filesystem.directory_lock import DirectoryInUse, DirectoryLock
from tests.support.waiting import HANG_S

HOLD = """
import sys
from ayder.storage.filesystem.directory_lock import DirectoryLock
lock = DirectoryLock(sys.argv[1])
print("held", flush=True)
input()
"""


def test_a_second_lock_is_rejected_with_the_holders_pid(tmp_path: Path) -> None:
    with DirectoryLock(tmp_path / "made"), pytest.raises(DirectoryInUse, match=f"in use by process {os.getpid()}"):
        DirectoryLock(tmp_path / "made")
    with DirectoryLock(tmp_path / "made") as lock:
        lock.close()
        lock.close()
        DirectoryLock(tmp_path / "made").close()


@pytest.mark.slow
def test_the_lock_of_a_killed_process_is_free(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:  # fmt: skip
        assert process.stdout is not None
        assert process.stdout.readline() == "held\n"
        with pytest.raises(DirectoryInUse, match=f"process {process.pid}"):
            DirectoryLock(tmp_path)
        process.send_signal(signal.SIGKILL)
        process.wait(HANG_S)
        DirectoryLock(tmp_path).close()


def test_the_message_is_useful_without_a_pid_in_the_file(tmp_path: Path) -> None:
    with DirectoryLock(tmp_path):
        (tmp_path / "lock").write_text("")
        with pytest.raises(DirectoryInUse, match="another process"):
            DirectoryLock(tmp_path)
