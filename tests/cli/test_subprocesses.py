"""The supervisor stops a program's whole process group, and keeps the terminal usable."""

import os
import select
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from ayder.cli.subprocesses import Supervisor, has_members, signal_group
from tests.support.waiting import HANG_S, wait_for

ROOT = Path(__file__).parents[2]
SUPERVISE = """
import os, pathlib, sys
from ayder.cli.subprocesses import Supervisor

def is_held():
    pathlib.Path(os.environ["MARKERS"], str(os.getpid())).touch()
    return True

script = 'until test -e "$MARKERS/$PPID"; do sleep 0.01; done; ' + sys.argv[1]
with Supervisor(1) as supervisor:
    sys.exit(supervisor.run(["sh", "-c", script], None, {}, is_held, 30))
"""
"""Runs a script, which waits until the supervisor has registered its group. ``MARKERS`` names an empty directory."""


def stubborn_child(directory):
    """Return a script whose child records each SIGTERM and keeps running."""
    child = f"trap 'echo TERM >> {directory}/signals' TERM; touch {directory}/ready; while :; do sleep 1 & wait; done"
    return f'echo $$ > {directory}/group; sh -c "{child}" & while ! test -e {directory}/ready; do sleep 0.01; done; '


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["lost", "exit", signal.SIGTERM, signal.SIGHUP])
def test_the_whole_group_gets_one_sigterm_and_then_sigkill(cause, tmp_path, monkeypatch):
    signals, first_sent_at = tmp_path / "signals", {}

    def signal_slow_group(group, number):
        first_sent_at.setdefault(number, time.monotonic())
        if number == signal.SIGKILL:  # On a busy machine, the child may need more than the grace period to record a signal.
            wait_for(lambda: signals.exists() and signals.read_text(), "the child got no SIGTERM")
        return signal_group(group, number)

    monkeypatch.setattr("ayder.cli.subprocesses.signal_group", signal_slow_group)

    def is_held():
        if (tmp_path / "ready").exists() and isinstance(cause, signal.Signals):
            signal.raise_signal(cause)
        return cause != "lost" or not (tmp_path / "ready").exists()

    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # The tests may run under nohup.
    try:
        with Supervisor(3600 if cause == "lost" else 0.5) as supervisor:
            script = stubborn_child(tmp_path) + ("exit 7" if cause == "exit" else "wait")
            code = supervisor.run(["sh", "-c", script], b"", {}, is_held, 2)
    finally:
        signal.signal(signal.SIGHUP, before)
    assert code == (7 if cause == "exit" else 128 + signal.SIGTERM)
    assert not has_members(int((tmp_path / "group").read_text()))
    assert signals.read_text() == "TERM\n"
    assert first_sent_at[signal.SIGKILL] - first_sent_at[signal.SIGTERM] >= 0.5


@pytest.mark.sampled
@pytest.mark.parametrize(("second", "window_s"), [(signal.SIGTERM, 0), (signal.SIGINT, 3600)])
def test_a_worker_is_stopped_only_by_the_second_request(monkeypatch, second, window_s):
    monkeypatch.setattr("ayder.client.workers.stop_signals.SAME_STOP_S", 3600)
    with Supervisor(1, lets_finish=True) as supervisor:
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)  # a copy
        assert supervisor.run(["sleep", "0.1"], b"", {}, lambda: True, 30) == 0
        monkeypatch.setattr("ayder.client.workers.stop_signals.SAME_STOP_S", window_s)
        signal.raise_signal(second)
        assert supervisor.run(["sleep", "60"], b"", {}, lambda: True, 30) == 128 + signal.SIGTERM


@pytest.mark.slow
def test_the_group_dies_with_its_supervisor(tmp_path, monkeypatch):
    monkeypatch.setenv("MARKERS", str(tmp_path))
    command = [sys.executable, "-c", SUPERVISE, "sleep 600 & echo in; wait"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"in\n"
        process.kill()
        assert process.communicate(timeout=HANG_S)[0] == b"", "the pipe closes when the last member of the group has exited"


@contextmanager
def interactive_shell(directory):
    """Yield a function that types into bash on a new terminal, and waits until it has printed the expected text."""
    ours, theirs = os.openpty()
    environment = {
        "PATH": os.environ["PATH"],
        "PS1": "prompt> ",
        "PYTHON": sys.executable,
        "SUPERVISE": SUPERVISE,
        "MARKERS": str(directory),
        "HISTFILE": "",
    }
    login = (
        "import os, signal; os.login_tty(os.dup(0)); signal.signal(signal.SIGINT, signal.SIG_DFL);"
        "os.execvp('bash', ['bash', '--norc', '--noediting', '-i'])"
    )
    shell = subprocess.Popen([sys.executable, "-c", login], cwd=ROOT, env=environment, stdin=theirs)

    def type_in(keys, expected):
        os.write(ours, keys.encode())
        shown, deadline = b"", time.monotonic() + 30
        while expected.encode() not in shown:
            assert select.select([ours], [], [], max(0, deadline - time.monotonic()))[0], shown
            shown += os.read(ours, 4096)

    try:
        type_in("", "prompt> ")
        yield type_in
    finally:
        os.close(ours)
        os.close(theirs)
        shell.kill()
        shell.wait()


@pytest.mark.slow
def test_a_program_can_use_the_terminal(tmp_path):
    run = '"$PYTHON" -c "$SUPERVISE" '
    with interactive_shell(tmp_path) as type_in:
        type_in(run + "'echo $((1+1))ready; while read line; do echo got-$line; done'\n", "2ready")
        type_in("one\n", "got-one")
        type_in("\x1a", "prompt> ")
        type_in("fg\n", "SUPERVISE")
        type_in("two\n", "got-two")
        type_in("\x03", "prompt> ")
        type_in("echo status $?\n", "status 130")

        type_in(run + "'echo $((1+2))ready; exec sleep 600'\n", "3ready")  # It never asks for the terminal.
        type_in("\x03", "prompt> ")
        type_in("echo status $?\n", "status 130")
