"""``--pauses``, in a pytest run of its own."""

import os
from types import SimpleNamespace

import pytest

from tests.support import pauses
from tests.support.nested_pytest import run_pytest

WITH_PAUSES = SimpleNamespace(getoption={"pauses": 0}.get)

FORKED = """
import os, signal, sys, threading
from pathlib import Path
import pytest
from tests.support.forked import Forked
from tests.support.waiting import wait_for

@pytest.fixture
def pid():
    words = [sys.executable, "-c", "import time\\nwhile True: time.sleep(0.01)"]
    with open(os.devnull, "wb") as null:
        process = Forked(words, stdout=null, stderr=null, env={})
    yield process.pid
    process.end()

def is_stopped(pid):
    return "T (stopped)" in Path(f"/proc/{pid}/status").read_text()

def test_paused_and_resumed(pid):
    wait_for(lambda: is_stopped(pid))
    wait_for(lambda: not is_stopped(pid))

@pytest.mark.parametrize("function", ["kill", "killpg"])
def test_stopped_by_the_test(pid, function):
    wait_for(lambda: is_stopped(pid))
    getattr(os, function)(pid, signal.SIGSTOP)
    assert threading.active_count() == 1, "the pauses continue"
    wait_for(lambda: is_stopped(pid))
"""


@pytest.mark.slow
def test_forked_processes_are_paused_until_the_test_stops_one_itself(tmp_path):
    try:
        pauses.pytest_configure(WITH_PAUSES)
    except pytest.UsageError as error:
        pytest.skip(str(error))
    (tmp_path / "test_forked.py").write_text(FORKED)
    assert "3 passed" in run_pytest(tmp_path, "tests.support.pauses", "--pauses=0", "--pause-s=0.5")


def test_it_refuses_to_run_where_it_cannot_pause(monkeypatch):
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    with pytest.raises(pytest.UsageError, match="cannot work on this machine"):
        pauses.pytest_configure(WITH_PAUSES)
