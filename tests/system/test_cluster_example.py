"""The three-node script in ``examples/cluster`` runs as documented, verifies its records, and cleans up."""

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.examples import script_variables
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

FOLDER = Path(__file__).parents[2] / "examples" / "cluster"
SCRIPT = FOLDER / "08-three-nodes.sh"
LIMIT_S = 300
PATIENCE_S = 90
"""The script's timeout for each step, generous enough for three interpreters on a busy machine."""
PORTS = 6


def run(temporary: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run the script once, and check that it leaves no listening process and no file, whatever the outcome."""
    temporary.mkdir()
    base = free_ports(PORTS)[0]
    settings = {
        **script_variables(),
        "BASE_PORT": str(base),
        "TMPDIR": str(temporary),
        "PATIENCE_S": str(PATIENCE_S),
    }
    done = subprocess.run(
        ["sh", str(SCRIPT)],
        env=os.environ | settings | environment,
        cwd=FOLDER.parent.parent,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        stdin=subprocess.DEVNULL,
    )
    assert not list(temporary.iterdir()), "the script leaves files behind"
    for port in range(base, base + PORTS):
        with socket.socket() as probe:
            assert probe.connect_ex(("127.0.0.1", port)) != 0, f"something still listens on {port}"
    return done


@pytest.mark.slow
@pytest.mark.chaos
def test_nothing_is_lost_when_the_leader_is_killed(tmp_path: Path) -> None:
    done = run(tmp_path / "run")
    assert done.returncode == 0, done.stdout + done.stderr
    assert not done.stderr, done.stderr
    assert [line[:2] for line in done.stdout.splitlines() if line[0] != " "] == [f"{step}." for step in range(1, 8)]
    assert done.stdout.count(": 60 records, ") == 3
    assert done.stdout.endswith("nothing lost, nothing twice, the same bytes everywhere\n")


LYING_CURL = """#!/bin/sh
{curl} "$@" >{answer}
status=$?
case "$*" in *consistency=local*) sed 's/"order 33"/"order 34"/' {answer} ;; *) cat {answer} ;; esac
exit $status
"""


@pytest.mark.slow
@pytest.mark.chaos
@pytest.mark.soak
def test_a_corrupted_record_is_detected(tmp_path: Path) -> None:
    """The script's final check can fail: here curl alters one record in transit."""
    liar = tmp_path / "bin" / "curl"
    liar.parent.mkdir()
    liar.write_text(LYING_CURL.format(curl=shutil.which("curl"), answer=tmp_path / "answer"))
    liar.chmod(0o755)
    done = run(tmp_path / "run", PATH=f"{liar.parent}:{script_variables()['PATH']}")
    assert done.returncode == 1, done.stdout + done.stderr
    assert "node-1 has other records than those that were acknowledged" in done.stderr


@pytest.mark.parametrize("command", ["false", "no-such-command"])
def test_a_node_that_fails_to_start_is_reported_immediately(tmp_path: Path, command: str) -> None:
    done = run(tmp_path / "run", AYDER=command)
    assert done.returncode == 1
    assert "node-1 has ended" in done.stderr


def test_the_readme_lists_every_script() -> None:
    text = (FOLDER / "README.md").read_text()
    scripts = sorted(FOLDER.glob("[0-9]*"))
    assert scripts == [SCRIPT]
    for script in scripts:
        assert f"]({script.name})" in text
        assert os.access(script, os.X_OK)


def is_ready(port):
    return subprocess.run(["curl", "-fs", f"http://127.0.0.1:{port}/ready"], capture_output=True).returncode == 0


@pytest.mark.slow
@pytest.mark.chaos
def test_the_cluster_of_the_main_readme_accepts_a_write_after_a_kill(tmp_path):
    port = free_ports(PORTS)[0]
    section = (FOLDER.parents[1] / "README.md").read_text().partition("## Run a cluster")[2]
    section = re.sub(r"\b111(\d)\b", lambda match: str(port + int(match[1])), section)
    start, kill_and_write, *_ = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)

    command = [sys.executable, "-m", *shlex.split(start, comments=True)]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as cluster:
        assert any(line.startswith("token:") for line in cluster.stdout)
        # A reader needs longer to change terminals than the first election takes, which needs all three nodes.
        wait_for(lambda: all(map(is_ready, range(port, port + 3))))
        response = subprocess.check_output(["sh", "-ec", kill_and_write], cwd=tmp_path, text=True)
        assert '"ok":true,"offset":0' in response
        assert any("restarting it" in line for line in cluster.stdout)
        cluster.terminate()
        cluster.communicate()
