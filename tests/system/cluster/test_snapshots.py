"""A follower that needs entries which are gone gets a snapshot: processes, real sockets, real files."""

from __future__ import annotations

import http.client
import re
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.system.cluster.failpoints import _TRAP
from tests.system.cluster.growth import SMALL_LOG, Writer, check_identical, checkpoints, leave_behind, metric, records, rot
from tests.system.cluster.local import Cluster, wait_for

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def test_a_follower_that_was_away_while_the_log_was_collected_gets_a_snapshot(tmp_path: Path) -> None:
    with Cluster(tmp_path, **SMALL_LOG) as cluster:
        cluster.start()
        writer = Writer(cluster)
        away, _, start = leave_behind(cluster, writer)
        with writer.writing():
            cluster.start(away)
            wait_for(lambda: metric(cluster, away, "ayder_raft_snapshots_installed_total") or None, "no snapshot", 30)
            time.sleep(0.5)
        check_identical(cluster, writer, start)
        assert cluster.client(away).get("/ready")["ready"] is True
        lives = cluster.nodes[away].lives
        cluster.kill(away)
        cluster.start(away)
        check_identical(cluster, writer, start)
        assert cluster.nodes[away].lives == lives + 1
        assert metric(cluster, away, "ayder_raft_snapshots_installed_total") == 0, "a restart needed a snapshot again"
        others = [name for name in cluster.names if name != away]
        cluster.kill(others[0])
        assert len(writer.offsets) > 115
        writer.write(5)
        check_running = {value: offset for value, offset in writer.offsets.items() if offset >= start}
        cluster.wait_agreed()
        assert records(cluster, away, start) == check_running


class Gated(Cluster):
    """A snapshot's first four pieces leave a node at once; each of the others waits for the gate, or three seconds."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        super().__init__(directory, **settings)
        self.gate = directory / "gate"
        self.mistakes = dict.fromkeys(
            self.names,
            "import itertools, os, time\n"
            "from ayder.storage.snapshots.snapshot_set import PinnedSet\n"
            "read, number = PinnedSet.read, itertools.count()\n"
            "def gated(self, *where):\n"
            "    until = time.monotonic() + 3 * (next(number) >= 4)\n"
            f"    while time.monotonic() < until and not os.path.exists({str(self.gate)!r}):\n"
            "        time.sleep(0.01)\n"
            "    return read(self, *where)\n"
            "PinnedSet.read = gated\n",
        )


def received(cluster: Cluster, name: str) -> list[str]:
    """The parts that are complete in ``incoming``."""
    incoming = cluster.nodes[name].data / "incoming"
    return sorted(path.name for path in incoming.rglob("*") if re.fullmatch(r"seg-\w+\.log|checkpoint-\w+\.ckp", path.name))


def test_killed_in_the_middle_of_a_transfer_it_goes_on_where_it_was(tmp_path: Path) -> None:
    with Gated(tmp_path, **SMALL_LOG) as cluster:
        cluster.start()
        writer = Writer(cluster)
        away, _, start = leave_behind(cluster, writer)
        cluster.start(away)
        wait_for(lambda: len(received(cluster, away)) >= 3 or None, "no part arrived", 30)
        reasons = cluster.client(away).request("GET", "/ready").json["reasons"]
        assert "this follower is installing a snapshot" in reasons
        writer.write(3)
        cluster.kill(away)
        before = received(cluster, away)
        size = sum(path.stat().st_size for path in (cluster.nodes[away].data / "incoming").rglob("*") if path.is_file())
        cluster.gate.touch()
        cluster.start(away)
        wait_for(lambda: metric(cluster, away, "ayder_raft_snapshots_installed_total") or None, "no snapshot", 40)
        said = re.findall(r"receiving a snapshot index=(\d+) bytes=(\d+) here=(\d+)", cluster.nodes[away].all_stderr)
        assert len(said) >= 2 and int(said[-1][2]) > 0, said
        assert metric(cluster, away, "ayder_raft_snapshots_received_bytes_total") < int(said[-1][1]), (before, size, said)
        assert received(cluster, away) == []
        check_identical(cluster, writer, start)


def test_the_leader_is_killed_in_the_middle_of_a_transfer(tmp_path: Path) -> None:
    """Two of three are left, and one of them lacks everything: the other one must win and give it a snapshot."""
    with Gated(tmp_path, **SMALL_LOG) as cluster:
        cluster.start()
        writer = Writer(cluster)
        away, _, start = leave_behind(cluster, writer)
        cluster.start(away)
        wait_for(lambda: len(received(cluster, away)) >= 2 or None, "no part arrived", 30)
        cluster.kill(cluster.wait_leader())
        assert metric(cluster, away, "ayder_raft_snapshots_installed_total") == 0, "it was not in the middle"
        cluster.gate.touch()
        wait_for(lambda: metric(cluster, away, "ayder_raft_snapshots_installed_total") or None, "no snapshot", 60)
        writer.write(3)
        cluster.start(*(name for name in cluster.names if name not in cluster.running))
        check_identical(cluster, writer, start)


def test_killed_in_the_middle_of_the_switch_a_start_completes_it(tmp_path: Path) -> None:
    """Whichever second name it was about to give: log, state and vote are one again."""
    with Cluster(tmp_path, **SMALL_LOG) as cluster:
        cluster.start()
        writer = Writer(cluster)
        away, _, start = leave_behind(cluster, writer)
        cluster.mistakes[away] = _TRAP + "trap('ayder.storage.files', 'RealFiles', 'link', 'before', 4)\n"
        cluster.spawn(away)
        wait_for(lambda: not cluster.nodes[away].running or None, "it was not killed", 40)
        assert (cluster.nodes[away].data / "incoming" / "install").exists()
        del cluster.mistakes[away]
        cluster.kill(away)
        cluster.start(away)
        check_identical(cluster, writer, start)
        assert "completed an interrupted snapshot installation" in cluster.nodes[away].all_stderr
        assert metric(cluster, away, "ayder_raft_snapshots_installed_total") == 0
        assert all(len(leaders) == 1 for leaders in cluster.leaders_by_term().values())


class WrongBytes(Cluster):
    """The first time that part 2 of a snapshot is read, it is another one."""

    mistake = (
        "from ayder.storage.snapshots.snapshot_set import PinnedSet\n"
        "read, times = PinnedSet.read, []\n"
        "def wrong(self, part, offset, length):\n"
        "    data = read(self, part, offset, length)\n"
        "    if part == 2 and not times:\n"
        "        times.append(1)\n"
        "        return bytes([data[0] ^ 1]) + data[1:]\n"
        "    return data\n"
        "PinnedSet.read = wrong\n"
    )


def test_a_part_that_arrives_wrong_is_fetched_again(tmp_path: Path) -> None:
    with WrongBytes(tmp_path, **SMALL_LOG) as cluster:
        cluster.start()
        writer = Writer(cluster)
        away, _, start = leave_behind(cluster, writer)
        cluster.start(away)
        wait_for(lambda: metric(cluster, away, "ayder_raft_snapshots_installed_total") or None, "no snapshot", 30)
        assert "a snapshot part failed its checksum" in cluster.nodes[away].all_stderr
        check_identical(cluster, writer, start)


def test_a_rotten_checkpoint_on_one_of_three_makes_nothing_vanish(tmp_path: Path) -> None:
    """NATS 7556: there, a snapshot that did not read made the node delete the stream."""
    with Cluster(tmp_path, **SMALL_LOG) as cluster:
        cluster.start()
        writer = Writer(cluster)
        away, others, start = leave_behind(cluster, writer)
        for name in others:  # whoever leads must neither send it nor begin with it
            rot(checkpoints(cluster, name)[-1])
        cluster.start(away)
        wait_for(lambda: metric(cluster, away, "ayder_raft_snapshots_installed_total") or None, "no snapshot", 30)
        check_identical(cluster, writer, start)
        cluster.kill(others[0])
        writer.write(2)
        cluster.start(others[0])
        check_identical(cluster, writer, start)


def test_both_checkpoints_of_one_of_three_rotten_the_others_keep_everything(tmp_path: Path) -> None:
    with Cluster(tmp_path, **SMALL_LOG) as cluster:
        cluster.start()
        writer = Writer(cluster)
        away, others, start = leave_behind(cluster, writer)
        cluster.start(away)
        check_identical(cluster, writer, start)
        victim = others[0]
        cluster.kill(victim)
        for path in checkpoints(cluster, victim):
            rot(path)
        cluster.spawn(victim)
        wait_for(lambda: not cluster.nodes[victim].running or metric_or_none(cluster, victim) is not None or None, "it hangs", 30)
        writer.write(2)
        expected = {value: offset for value, offset in writer.offsets.items() if offset >= start}
        for name in cluster.names:
            if name != victim:
                wait_for(partial(holds, cluster, name, start, expected), f"{name} lost records", 20)


def holds(cluster: Cluster, name: str, start: int, expected: dict[str, int]) -> bool | None:
    return records(cluster, name, start) == expected or None


def metric_or_none(cluster: Cluster, name: str) -> float | None:
    try:
        return metric(cluster, name, "ayder_ready")
    except (OSError, http.client.HTTPException, AssertionError):
        return None
