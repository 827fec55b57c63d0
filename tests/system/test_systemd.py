"""A node under systemd. The tests own the notification socket, and a file stands in for the journal."""

import json
import os
import signal
import socket
import sys
import tempfile
import uuid

import pytest

from tests.support.ports import free_ports
from tests.support.server import Server
from tests.support.waiting import HANG_S, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="systemd runs only on Linux")]

AYDER = [sys.executable, "-m", "ayder"]
LAUNCHER = ["sh", "-c", '"$@"; exit $?', "launcher", *AYDER]


@pytest.fixture
def manager(request, monkeypatch):
    """The socket that ``NOTIFY_SOCKET`` names. With the parameter ``"abstract"``, it is not a file."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        is_abstract = getattr(request, "param", None) == "abstract"
        address = f"@{uuid.uuid4()}" if is_abstract else f"{directory}/notify"
        receiver.bind(address.replace("@", "\0"))
        receiver.settimeout(HANG_S)
        monkeypatch.setenv("NOTIFY_SOCKET", address)
        yield receiver


def use_as_journal(path, monkeypatch):
    path.touch()
    monkeypatch.setenv("JOURNAL_STREAM", f"{path.stat().st_dev}:{path.stat().st_ino}")


@pytest.mark.parametrize(("manager", "command"), [("file", None), ("abstract", LAUNCHER)], indirect=["manager"])
def test_a_node_responds_once_it_has_notified(tmp_path, manager, command):
    with Server(tmp_path) as server:
        server.spawn(command=command)
        assert manager.recv(100) == b"READY=1"
        assert server.answers()


def test_a_member_notifies_without_a_quorum(tmp_path, manager):
    ports = free_ports(6)  # for each member, its peer port and then its client port
    nodes = [{"id": f"n{number}", "host": "127.0.0.1", "raft_port": port} for number, port in enumerate(ports[::2])]
    with Server(tmp_path, raft__node_id="n0", cluster__nodes=json.dumps(nodes), http__port=ports[1]) as server:
        server.spawn()
        assert manager.recv(100) == b"READY=1"


def test_a_node_that_cannot_notify_warns_and_serves(tmp_path, manager):
    manager.close()
    with Server(tmp_path) as server:
        server.start()
        wait_for(lambda: "cannot notify systemd" in server.stderr)
        assert server.terminate() == 0


@pytest.mark.parametrize(("settings", "status"), [({"http__port": "none"}, 2), ({}, 1)])
def test_a_failed_start_is_an_error_in_the_journal_and_is_not_notified(tmp_path, manager, monkeypatch, settings, status):
    use_as_journal(tmp_path / "life-1.err", monkeypatch)
    with Server(tmp_path, **settings) as server:
        server.data.write_text("not a directory")
        server.spawn()
        assert server.wait(HANG_S) == status
        assert server.stderr.splitlines()[-1].startswith("<3>ayder: ")
    manager.setblocking(False)
    with pytest.raises(BlockingIOError):
        manager.recv(100)


@pytest.mark.parametrize(("journal", "prefix"), [("life-1.err", "<6>"), ("the journal of a parent process", "")])
def test_log_events_have_a_priority_only_in_the_journal(tmp_path, monkeypatch, journal, prefix):
    use_as_journal(tmp_path / journal, monkeypatch)
    with Server(tmp_path, logging__format="json") as server:
        server.start()
        (line,) = [line for line in server.stderr.splitlines() if '"event": "leads"' in line]
    assert line.startswith(prefix)
    assert json.loads(line.removeprefix(prefix))["level"] == "info"


def test_sighup_does_not_end_a_node_that_is_starting(tmp_path):
    """The signal arrives when the first module of the server is imported, and then repeatedly."""
    program = """if True:
        import signal, sys
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup

        def hang_up(event, arguments):
            if event == "import" and arguments[0] == "ayder.cli.commands.local":
                signal.raise_signal(signal.SIGHUP)
                print("survived")

        sys.addaudithook(hang_up)
        from ayder.__main__ import main
        sys.exit(main())
    """

    def responds_after_sighup():
        os.kill(server.pid, signal.SIGHUP)
        return server.answers()

    with Server(tmp_path) as server:
        server.spawn(command=[sys.executable, "-c", program])
        wait_for(lambda: server.answers() or "survived" in server.stdout)
        assert "survived" in server.stdout
        wait_for(responds_after_sighup)
        assert server.terminate() == 0
