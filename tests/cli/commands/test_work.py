"""``ayder work`` runs a program for each record, and acknowledges or nacks the record by its exit status."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.conftest import Cli

ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def _queues(node: str, cli: Cli) -> None:
    if not any(path.startswith("/broker/queue/") for path in cli("api", "/openapi.json").documents[0]["paths"]):
        pytest.skip("this node has no queues")


def test_each_record_is_retried_until_its_program_succeeds(cli: Cli, tmp_path: Path) -> None:
    cli("produce", "w1", "-p", "1", "-k", "key", "a", "fail", "b")
    script = f'value=$(cat); echo "$AYDER_PARTITION/$AYDER_OFFSET $AYDER_KEY $value" >> {tmp_path}/log\n'
    script += 'test "$value" != fail -o $AYDER_ATTEMPT -gt 1'
    said = cli("work", "w1", "g", "--drain", "--delay", "0", "--", "sh", "-c", script)
    assert (said.code, said.err.splitlines()[-1]) == (0, "ayder: 3 records done, 1 failed")
    assert "sh exited with status 1 for partition 1, offset 1, attempt 1" in said.err
    assert sorted((tmp_path / "log").read_text().splitlines()) == ["1/0 key a", "1/1 key fail", "1/1 key fail", "1/2 key b"]


def test_concurrent_programs_share_the_records(cli: Cli, tmp_path: Path) -> None:
    cli("produce", "w2", stdin=b"".join(b"%d\n" % number for number in range(12)))
    said = cli(
        "work", "w2", "g", "-c", "3", "-n", "10", "-q", "--", "sh", "-c", f"cat > {tmp_path}/$AYDER_PARTITION.$AYDER_OFFSET"
    )
    assert (said.code, said.err, len(list(tmp_path.glob("*.*")))) == (0, "", 10)
    assert cli("work", "w2", "g", "--drain", "--", "true").err == "ayder: 2 records done, 0 failed\n"


def test_a_lease_is_renewed_while_the_program_runs(cli: Cli) -> None:
    cli("produce", "w3", "slow")
    said = cli("work", "w3", "g", "--lease", "3s", "--drain", "--", "sleep", "4")
    assert (said.code, said.err) == (0, "ayder: 1 record done, 0 failed\n")


def test_ctrl_c_lets_the_program_finish(cli: Cli) -> None:
    cli("produce", "w4", "x")
    script = "trap '' INT; echo in; sleep 1"
    command = [sys.executable, "-m", "ayder", "work", "w4", "g", "--", "sh", "-c", script]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True) as worker:
        assert worker.stdout is not None and worker.stdout.readline() == b"in\n" and worker.stderr is not None
        worker.send_signal(signal.SIGINT)
        assert (worker.wait(30), worker.stderr.read()) == (130, b"ayder: 1 record done, 0 failed\n")


def test_a_program_that_does_not_exist(cli: Cli) -> None:
    cli("produce", "w5", "x")
    said = cli("work", "w5", "g", "--drain", "--", "/absent")
    assert (said.code, said.err) == (2, "ayder: /absent: No such file or directory\n")
    assert cli("work", "w5", "g").code == 2


def test_a_script_with_windows_line_endings(cli: Cli, tmp_path: Path) -> None:
    script = tmp_path / "work.sh"
    script.write_bytes(b"#!/bin/sh\r\ncat\r\n")
    script.chmod(0o755)
    cli("produce", "w7", "x")
    said = cli("work", "w7", "g", "--drain", "--", str(script))
    assert said.code == 2 and "the interpreter in its #! line does not exist" in said.err


def test_a_worker_may_start_before_the_first_record(cli: Cli) -> None:
    command = [sys.executable, "-m", "ayder", "work", "w6", "g", "-c", "2", "-n", "1", "--", "cat"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as worker:
        assert worker.stderr is not None and worker.stdout is not None
        assert worker.stderr.readline() == b"ayder: there is no topic 'w6' (waiting for its first record)\n"
        cli("produce", "w6", "x")
        assert (worker.wait(30), worker.stdout.read()) == (0, b"x")
    assert cli("work", "absent", "g", "--drain", "--", "cat").code == 1
