"""A process that watches its standard input exits when the pipe closes."""

import signal
import subprocess
import sys

import pytest

from tests.support.waiting import HANG_S

WAIT = """
import signal
from ayder.runtime.stdin_watch import stop_with_standard_input
stop_with_standard_input()
print(1, flush=True)
signal.pause()
"""


@pytest.mark.parametrize("sent", [b"", b"what is read means nothing"])
def test_the_process_gets_sigterm_when_standard_input_closes(sent: bytes) -> None:
    with subprocess.Popen([sys.executable, "-c", WAIT], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None and process.stdout is not None
        process.stdin.write(sent)
        process.stdin.flush()
        assert process.stdout.readline() == b"1\n"
        assert process.poll() is None
        process.stdin.close()
        assert process.wait(HANG_S) == -signal.SIGTERM


def test_a_missing_standard_input_counts_as_closed() -> None:
    done = subprocess.run(["sh", "-c", 'exec "$0" -c "$1" <&-', sys.executable, WAIT], stdout=subprocess.DEVNULL, timeout=HANG_S)
    assert done.returncode == -signal.SIGTERM
