"""Starting, supervising and stopping the child processes of ``ayder cluster``. The children here are fake nodes."""

import json
import os
import pathlib
import signal
import stat
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import attrs
import pytest
import trio

from ayder.__main__ import main
from ayder.cli.commands.local import local_cluster
from ayder.cli.commands.local.local_cluster import (
    LocalCluster,
    LocalNode,
    local_members,
    local_nodes,
    members_for_clients,
    serve_flags,
)
from ayder.config.loading import load_config
from tests.support.ports import free_ports
from tests.support.waiting import HANG_S, wait_for

PLAY = """
import os, signal, socket, sys
port, on_stop = int(sys.argv[1]), sys.argv[2]
listener = socket.create_server(("127.0.0.1", port))
print("plays a node")
print("its last words", flush=True)
if on_stop == "ends" or (on_stop == "ends once" and not os.path.exists(sys.argv[3] + ".ended")):
    open(sys.argv[3] + ".ended", "w").close()
    sys.exit(3)
wanted = {signal.SIGTERM, signal.SIGINT}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
open(sys.argv[3], "w").close()
while True:
    got = signal.sigwait(wanted)
    print("heard", signal.Signals(got).name, flush=True)
    if on_stop != "stubborn":
        sys.exit({"fails": 4}.get(on_stop, 0))
"""


@attrs.define
class Stage:
    """The printed output, and the marker files that the children create when they start."""

    folder: pathlib.Path
    printed: list[str] = attrs.Factory(list)
    changed: trio.Event = attrs.Factory(trio.Event)

    def say(self, line: str) -> None:
        self.printed.append(line)
        self.changed.set()
        self.changed = trio.Event()

    async def until_printed(self, text: str) -> None:
        while not any(text in line for line in self.printed):
            await self.changed.wait()

    def player(self, number: int, on_stop: str = "stops") -> LocalNode:
        (member,) = local_members(1, free_ports(2)[0])
        member = attrs.evolve(member, id=f"node-{number}")
        ready = str(self.folder / f"{member.id}.ready")
        command = (sys.executable, "-I", "-S", "-c", PLAY, str(member.client_address[1]), on_stop, ready)
        return LocalNode(member, command, str(self.folder / "logs" / f"{member.id}.log"))

    async def until_ready(self, nodes: Sequence[LocalNode]) -> None:
        while not all((self.folder / f"{node.member.id}.ready").exists() for node in nodes):
            await trio.sleep(0.01)


@pytest.fixture
def stage(tmp_path: pathlib.Path) -> Stage:
    return Stage(tmp_path)


@asynccontextmanager
async def running(cluster: LocalCluster, stage: Stage, expected: int) -> AsyncIterator[trio.Nursery]:
    """Run the cluster concurrently with the block. It must exit by itself with status ``expected``."""
    found: list[int] = []

    async def run() -> None:
        found.append(await cluster.run())

    with trio.fail_after(HANG_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            yield nursery
    assert found == [expected]
    assert cluster.running == []


@pytest.mark.sampled
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
async def test_a_signal_stops_all_children_and_each_receives_it_once(stage: Stage, number: signal.Signals) -> None:
    nodes = [stage.player(1), stage.player(2), stage.player(3)]
    cluster = LocalCluster(nodes, stage.say, ["they are there"])
    async with running(cluster, stage, 0):
        await stage.until_printed("they are there")
        await stage.until_ready(nodes)
        assert cluster.running == ["node-1", "node-2", "node-3"]
        signal.raise_signal(number)
    assert f"{number.name}: stopping node-1, node-2, node-3" in stage.printed
    assert {f"node-{n} stopped" for n in (1, 2, 3)} <= set(stage.printed)
    heard = "SIGTERM" if number == signal.SIGHUP else number.name
    for node in nodes:
        assert pathlib.Path(node.log_path).read_text().splitlines()[2:] == [f"heard {heard}"]
        assert stat.S_IMODE(os.stat(node.log_path).st_mode) == 0o600


@pytest.mark.slow
async def test_a_stopped_child_stays_down_and_the_others_keep_running(stage: Stage) -> None:
    nodes = [stage.player(1), stage.player(2)]
    cluster = LocalCluster(nodes, stage.say)
    async with running(cluster, stage, 0):
        await stage.until_ready(nodes)
        cluster.processes["node-1"].terminate()
        await stage.until_printed("start it again")
        assert stage.printed[0] == "node-1 exited with status 0; still running: node-2"
        assert cluster.running == ["node-2"]
        signal.raise_signal(signal.SIGTERM)
    assert stage.printed[-1] == "node-2 stopped"


@pytest.mark.slow
async def test_a_killed_child_is_restarted_with_backoff(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_cluster, "FIRST_PAUSE_S", 0.125)
    monkeypatch.setattr(local_cluster, "MAX_PAUSE_S", 0.25)
    monkeypatch.setattr(local_cluster, "MIN_UPTIME_S", 3600.0)
    nodes = [stage.player(1), stage.player(2)]
    cluster = LocalCluster(nodes, stage.say)
    async with running(cluster, stage, 0):
        await stage.until_ready(nodes)
        for times, pause in enumerate(("0.125", "0.25", "0.25"), 1):
            process = cluster.processes["node-1"]
            process.kill()
            while len(stage.printed) < times:
                await trio.sleep(0.01)
            assert stage.printed[-1] == f"node-1 was terminated by SIGKILL; restarting it in {pause} s"
            while cluster.processes["node-1"] is process:
                await trio.sleep(0.01)
        cluster.processes["node-1"].kill()
        while len(stage.printed) < 4:
            await trio.sleep(0.01)
        signal.raise_signal(signal.SIGTERM)  # during the pause
    assert "node-2 stopped" in stage.printed


async def test_the_cluster_exits_with_its_last_child_and_shows_why(stage: Stage) -> None:
    cluster = LocalCluster([stage.player(1, "ends")], stage.say)
    async with running(cluster, stage, 1):
        pass
    assert stage.printed == ["node-1 exited with status 3; no node is left", "  plays a node", "  its last words"]


@pytest.mark.slow
async def test_a_child_that_fails_after_running_for_a_while_is_restarted(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node exits when its disk loses data, and needs a restart to repair itself."""
    monkeypatch.setattr(local_cluster, "MIN_UPTIME_S", 0.0)
    nodes = [stage.player(1), stage.player(2, "ends once")]
    async with running(LocalCluster(nodes, stage.say), stage, 0):
        await stage.until_ready(nodes)
        os.kill(os.getpid(), signal.SIGTERM)
    assert "node-2 exited with status 3; restarting it" in stage.printed
    assert stage.printed.count("node-2 stopped") == 1


@pytest.mark.slow
async def test_a_child_that_fails_to_stop_is_a_failure(stage: Stage) -> None:
    nodes = [stage.player(1), stage.player(2, "fails")]
    cluster = LocalCluster(nodes, stage.say)
    async with running(cluster, stage, 1):
        await stage.until_ready(nodes)
        signal.raise_signal(signal.SIGTERM)
    assert "node-2 exited with status 4" in stage.printed
    assert "node-1 stopped" in stage.printed


@pytest.mark.slow
async def test_a_child_that_does_not_stop_is_killed(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = [stage.player(1, "stubborn"), stage.player(2)]
    wait_and_kill = LocalCluster._kill_late

    async def until_heard(name: str) -> None:
        while f"heard {name}" not in pathlib.Path(nodes[0].log_path).read_text():
            await trio.sleep(0.01)

    async def kill_after_both_signals(cluster: LocalCluster) -> None:
        await until_heard("SIGINT")
        await wait_and_kill(cluster)

    monkeypatch.setattr(LocalCluster, "_kill_late", kill_after_both_signals)  # a busy machine can be slow to get here
    monkeypatch.setattr(local_cluster, "STOP_TIMEOUT_S", 0.1)
    cluster = LocalCluster(nodes, stage.say)
    async with running(cluster, stage, 1):
        await stage.until_ready(nodes)
        signal.raise_signal(signal.SIGTERM)
        await stage.until_printed("node-2 stopped")
        await until_heard("SIGTERM")  # pending signals are delivered in the order of their numbers
        signal.raise_signal(signal.SIGINT)  # a second signal is forwarded too
    assert "node-1 did not stop within 0.1 s: killed" in stage.printed
    assert "node-1 was terminated by SIGKILL" in stage.printed
    assert "heard SIGTERM\nheard SIGINT\n" in pathlib.Path(nodes[0].log_path).read_text()


async def test_when_one_child_cannot_be_started_the_others_are_stopped(stage: Stage) -> None:
    absent = attrs.evolve(stage.player(2), command=(str(stage.folder / "absent"),))
    cluster = LocalCluster([stage.player(1), absent], stage.say)
    with trio.fail_after(HANG_S), pytest.raises((OSError, ExceptionGroup)):
        await cluster.run()
    assert list(cluster.processes) == ["node-1"]
    assert cluster.running == []


@pytest.mark.parametrize("peers", [False, True])
async def test_a_port_in_use_is_reported_before_anything_starts(stage: Stage, peers: bool) -> None:
    """Otherwise the announcement would direct users to the unrelated process on that port."""
    nodes = [stage.player(1), stage.player(2)]
    port = nodes[1].member.raft_port if peers else nodes[1].member.client_address[1]
    (listener,) = await trio.open_tcp_listeners(port, host="127.0.0.1")
    async with listener:
        with trio.fail_after(HANG_S), pytest.raises(OSError, match="Address already in use") as caught:
            await LocalCluster(nodes, stage.say, ["they are there"]).run()
    assert caught.value.filename == f"127.0.0.1:{port}"
    assert stage.printed == []


@pytest.mark.slow
async def test_cancelling_leaves_no_child_running(stage: Stage) -> None:
    nodes = [stage.player(1), stage.player(2)]
    cluster = LocalCluster(nodes, stage.say)
    with trio.fail_after(HANG_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.run)
            await stage.until_ready(nodes)
            nursery.cancel_scope.cancel()
    assert [process.returncode for process in cluster.processes.values()] == [0, 0]


@pytest.mark.slow
async def test_the_announcement_waits_for_a_slow_node(stage: Stage, monkeypatch) -> None:
    monkeypatch.setattr("ayder.cli.commands.local.local_cluster.PROGRESS_INTERVAL_S", 0.05)
    node = stage.player(1)
    may_start = stage.folder / "may-start"
    held = ("sh", "-c", 'until [ -e "$0" ]; do sleep 0.05; done; exec "$@"', str(may_start), *node.command)
    cluster = LocalCluster([attrs.evolve(node, command=held)], stage.say, ["it listens"])
    async with running(cluster, stage, 0):
        while len(stage.printed) < 2 and "it listens" not in stage.printed:
            await stage.changed.wait()
        assert set(stage.printed) == {f"node-1 is still starting; see {node.log_path}"}
        monkeypatch.setattr("ayder.cli.commands.local.local_cluster.PROGRESS_INTERVAL_S", HANG_S)
        may_start.touch()
        await stage.until_printed("it listens")
        await stage.until_ready([node])
        signal.raise_signal(signal.SIGTERM)


@pytest.mark.slow
async def test_the_announcement_does_not_wait_for_a_child_that_exited(stage: Stage) -> None:
    nodes = [stage.player(1, "ends"), stage.player(2)]
    cluster = LocalCluster(nodes, stage.say, ["that is all"])
    async with running(cluster, stage, 0):
        await stage.until_printed("that is all")
        await stage.until_ready(nodes[1:])
        await stage.until_printed("start it again")  # after the signal, node-1's exit status would count as a failure to stop
        signal.raise_signal(signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.chaos
def test_nodes_exit_when_the_supervisor_is_killed(tmp_path: pathlib.Path) -> None:
    port = free_ports(2)[0]
    command = [sys.executable, "-m", "ayder", "cluster", "--nodes", "1", "--port", str(port), "--data", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as cluster:
        assert cluster.stdout is not None
        assert any(f"node-1 listens on http://127.0.0.1:{port}" in line for line in cluster.stdout)
        cluster.kill()

    log = tmp_path / "node-1.log"
    wait_for(lambda: "ayder.node stopped" in log.read_text(), log.read_text)


def test_the_nodes_of_a_cluster_with_a_hook_share_the_token_in_its_banner(tmp_path, monkeypatch):
    banner = []

    async def run(_cluster):
        return 0

    monkeypatch.setattr(LocalCluster, "__init__", lambda _cluster, _nodes, _say, greeting: banner.extend(greeting))
    monkeypatch.setattr(LocalCluster, "run", run)
    (tmp_path / "node-3").mkdir()
    (tmp_path / "node-3" / "token").write_text("generated by this node alone")
    hook = 'webhooks.in=[{name = "a", topic = "t", scheme = "github", secret_files = ["secret"]}]'
    assert main(["cluster", "--data", str(tmp_path), "--set", hook]) == 0

    (token,) = {(tmp_path / f"node-{number}" / "token").read_text().strip() for number in (1, 2, 3)}
    assert f"token: {token} (kept in {tmp_path}/node-1/token)" in banner
    assert any(line.startswith("dev is refused") for line in banner)


# ---- member configuration ----


def test_ports_and_directories_of_the_members() -> None:
    members = local_members(3, 20_000)
    assert [(m.id, m.raft_port, m.client_url) for m in members] == [
        ("node-1", 20_000, "http://127.0.0.1:20001"),
        ("node-2", 20_002, "http://127.0.0.1:20003"),
        ("node-3", 20_004, "http://127.0.0.1:20005"),
    ]
    assert [(m.raft_port, m.client_url) for m in members_for_clients(3, 20_000)] == [
        (20_003, "http://127.0.0.1:20000"),
        (20_004, "http://127.0.0.1:20001"),
        (20_005, "http://127.0.0.1:20002"),
    ]
    second = local_nodes(members, "/d", ["--set", "raft.tick_ms=10"])[1]
    assert second.log_path == "/d/node-2.log"
    assert second.command[:4] == (sys.executable, "-m", "ayder", "serve")
    assert second.command[-2:] == ("--set", "raft.tick_ms=10")


def test_the_flags_of_a_member_are_a_valid_configuration_whatever_the_environment_says(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    members = local_members(5, 20_000)
    monkeypatch.setenv("PORT", "7")
    monkeypatch.setenv("AYDER_RAFT__NODE_ID", "elsewhere")
    assert main(["check-config", *serve_flags(members[3], members, "/d")]) == 0
    listing = capsys.readouterr().out
    for line in ('raft.node_id = "node-4"', 'http.host = "127.0.0.1"', "http.port = 20007", 'storage.data_dir = "/d/node-4"'):
        assert f"{line}  # flag\n" in listing
    nodes = json.dumps([attrs.asdict(member) for member in members])
    expected = load_config({"cluster.nodes": nodes, "raft.node_id": "node-4"}, {}, None).cluster
    assert list(expected.nodes) == members


# ---- the command ----


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--nodes", "4"], "a cluster has 1, 3, 5 or 7 nodes, not 4"),
        (["--nodes", "0"], "a cluster has 1, 3, 5 or 7 nodes"),
        (["--base-port", "65533"], "must be at most 65534"),
        (["--port", "65530"], "flags --nodes 3 --port 65530: "),
        (["--set", "raft.tick_ms=soon"], "raft.tick_ms: expected a whole number"),
        (["--config", "absent.toml"], "configuration file absent.toml"),
    ],
)
def test_invalid_options_start_nothing(
    argv: list[str], expected: str, tmp_path: pathlib.Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["cluster", "--data", str(tmp_path / "d"), *argv]) == 2
    assert expected in capsys.readouterr().err
    assert not (tmp_path / "d").exists()


@pytest.mark.slow
def test_the_command_prints_urls_token_and_example_requests(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def with_a_reader_that_stops_it(nodes: list[LocalNode], say: Callable[[str], None], lines: list[str]) -> LocalCluster:
        def read(line: str) -> None:
            say(line)
            if line == lines[-1]:
                signal.raise_signal(signal.SIGTERM)

        return LocalCluster(nodes, read, lines)

    monkeypatch.setattr(local_cluster, "local_nodes", lambda *_: [stage.player(1), stage.player(2)])
    monkeypatch.setattr(local_cluster, "LocalCluster", with_a_reader_that_stops_it)
    assert main(["cluster", "--data", str(stage.folder), "--base-port", "20000"]) == 0
    output = capsys.readouterr().out
    for number in (1, 2, 3):
        assert f"node-{number} listens on http://127.0.0.1:{19_999 + 2 * number}\n" in output
    assert "token: dev\n" in output
    calls = [line for line in output.splitlines() if line.startswith("curl ")]
    assert len(calls) == 3
    assert all(line.startswith('curl -H "Authorization: Bearer dev" ') for line in calls)


def test_a_child_that_cannot_be_started_gives_an_error_message(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    absent = attrs.evolve(stage.player(1), command=(str(stage.folder / "absent"),))
    monkeypatch.setattr(local_cluster, "local_nodes", lambda *_: [absent])
    assert main(["cluster", "--data", str(stage.folder)]) == 1
    assert "absent: No such file or directory" in capsys.readouterr().err
