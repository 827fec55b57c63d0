"""Commands against a three-node cluster, including while the leader dies."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from ayder.client.testing import running_cluster
from tests.cli.conftest import Cli
from tests.support.waiting import HANG_S

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.chaos
def test_no_record_is_lost_or_duplicated_when_the_leader_dies(cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = b"".join(b"%d\n" % number for number in range(30_000))
    with running_cluster(raft__election_timeout_ms=3000) as cluster:  # a busy machine must not cause an election
        leader = cluster.leader()
        monkeypatch.setenv("AYDER_URL", ",".join(cluster.urls))
        assert cli("topic", "new", "t", "-p", "1").code == 0
        assert [line.split()[2] for line in cli("status", "--timeout", f"{HANG_S}s").lines[1:]].count("follower") == 2
        command = [sys.executable, "-m", "ayder", "produce", "t", "--batch", "100", "-o", "json", "-q", "--timeout", "60s"]
        with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as producer:
            assert producer.stdin is not None and producer.stdout is not None
            producer.stdin.write(lines[: len(lines) // 2])
            producer.stdin.flush()
            assert json.loads(producer.stdout.readline())["ok"]
            leader.kill()
            rest = producer.communicate(lines[len(lines) // 2 :], timeout=HANG_S)[0]
            assert producer.returncode == 0 and rest
        assert cli("consume", "t").out == lines
        result = cli("status", "--timeout", f"{HANG_S}s")
        assert result.code == 1 and f"{leader.name}: no answer" in result.out.decode()
        measured = cli("bench", "produce", "-d", "300ms", "-c", "4", "-o", "json")
        assert measured.code == 0 and measured.documents[0]["checked"]["acknowledged and there"] > 0
