"""``ayder work --share`` runs a program for each record of its partitions, in order, with retries and dead letters."""

import os
import subprocess
import sys

import pytest

from ayder.cli.exit_codes import USAGE_ERROR
from ayder.client import Client
from tests.support.waiting import HANG_S


@pytest.fixture
def client(node):
    with Client(node, token="dev") as client:
        yield client


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--dead-letter", "dead"], "needs --share"),
        (["--share", "--attempts", "3"], "require --dead-letter"),
        (["--share", "--dead-letter-on", "65"], "require --dead-letter"),
        (["--share", "--attempts", "0"], "unlimited"),
        (["--share", "--dead-letter", "t"], "would be consumed"),
        (["--share", "-c", "2"], "one record at a time"),
        (["--share", "--lease", "5s"], "only to a queue"),
    ],
)
def test_it_refuses_inconsistent_options(cli, words, text):
    result = cli("work", "t", "g", *words, "--", "true")
    assert result.code == USAGE_ERROR
    assert text in result.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attempts", "runs", "dead"),
    [
        ("2", "good1 flaky1 flaky2 bad1 last1", {"flaky": "sh ended with 1", "bad": "sh ended with 65"}),
        ("unlimited", "good1 flaky1 flaky2 flaky3 flaky4 flaky5 flaky6 bad1 last1", {"bad": "sh ended with 65"}),
    ],
)
def test_a_failing_record_keeps_its_place_until_it_is_a_dead_letter(cli, client, tmp_path, attempts, runs, dead):
    name = f"shared-{attempts}"
    client.topic(name).send_batch(["good", "flaky", "bad", "last"], partition=0)
    script = f'value=$(cat); echo "$value$AYDER_ATTEMPT" >> {tmp_path}/log\n'
    script += "case $value in bad) exit 65 ;; flaky) test $AYDER_ATTEMPT = 6 ;; esac"
    retries = ["--dead-letter", f"{name}.dead", "--attempts", attempts, "--backoff", "0", "--dead-letter-on", "65"]
    result = cli("work", name, "g", "--share", *retries, "--drain", "--", "sh", "-c", script)
    assert (result.code, (tmp_path / "log").read_text().split()) == (0, runs.split())
    assert {each.text: each.headers["ayder-dead-reason"] for each in client.topic(f"{name}.dead").read()} == dead


@pytest.mark.slow
def test_a_third_timeout_makes_a_dead_letter_despite_unlimited_attempts(cli, client):
    client.topic("hanging").send("x")
    retries = ["--dead-letter", "hanging.dead", "--attempts", "unlimited", "--backoff", "0", "--job-timeout", "50ms"]
    result = cli("work", "hanging", "g", "--share", *retries, "--drain", "--", "sleep", "3600")
    assert result.err.splitlines()[-1] == "ayder: 0 records done, 3 failed"
    assert [each.headers["ayder-dead-reason"] for each in client.topic("hanging.dead").read()] == ["sleep timed out"]


@pytest.mark.slow
def test_an_erased_record_is_skipped_as_in_a_queue(cli, client):
    for key in ("gone", "kept"):
        client.topic("erasing").send("x", key=key, partition=0)
    client.erase("gone", "erasing")
    assert cli("work", "erasing", "skipping", "--share", "--drain", "--", "true").err == "ayder: 1 record done, 0 failed\n"
    assert client.group("skipping").info()["lag"] == 0


@pytest.mark.slow
def test_a_program_that_cannot_start_makes_no_dead_letter(cli, client):
    client.topic("unstarted").send("x")
    result = cli("work", "unstarted", "g", "--share", "--dead-letter", "unstarted.dead", "--attempts", "1", "--", "./missing")
    assert (result.code, list(client.topic("unstarted.dead").read())) == (USAGE_ERROR, [])


@pytest.mark.slow
def test_sigterm_lets_the_program_finish_and_commits(node, client):
    client.topic("stopping").send_batch(["first", "second"], partition=0)
    # The program signals the worker, and waits until the worker has had time to notice.
    command = [sys.executable, "-m", "ayder", "work", "stopping", "g", "--share", "--", "sh", "-c", "kill $PPID; sleep 1; cat"]
    environment = {**os.environ, "AYDER_URL": node, "AYDER_TOKEN": "dev"}
    result = subprocess.run(command, env=environment, capture_output=True, timeout=HANG_S, check=True)
    unread = [record.text for record in client.group("g").read("stopping")]
    assert result.stdout.decode() + "".join(unread) == "firstsecond"
    assert "first" not in unread
