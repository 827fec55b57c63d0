"""The portable fallbacks, tested on Linux by hiding the calls that macOS lacks."""

import errno
import os
import re
import resource
import select
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from ayder.runtime import platform, process
from tests.support.server import Server
from tests.system.chaos.http_client import Blocking

WITHOUT_LINUX = [sys.executable, "-m", "tests.runtime.without_linux"]
PACKAGE = Path(platform.__file__).parents[1]


@pytest.mark.slow
def test_a_node_runs_without_linux_and_acknowledges_after_a_full_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncs, hold = tmp_path / "syncs", tmp_path / "syncs.hold"
    monkeypatch.setenv("SYNC_LOG", str(syncs))
    with Server(tmp_path / "node", http__workers=2, storage__segment_blocks=10) as server, ThreadPoolExecutor(1) as pool:
        server.start(command=WITHOUT_LINUX)
        client = Blocking(server.port)

        def produce(value: bytes) -> int:
            return client.request("POST", "/broker/topics/t/produce?partition=0", value).status

        assert client.request("PUT", "/kv/n/key", b"value").status == 200
        assert [produce(b"%d" % number) for number in range(12)] == [200] * 12  # more than one segment
        assert client.request("GET", "/admin/checkup").status == 200
        assert {str(server.data), str(server.data / "log")} <= set(syncs.read_text().split())

        hold.touch()
        pending = pool.submit(produce, b"12")
        time.sleep(0.3)
        assert not pending.done()
        hold.unlink()
        assert pending.result() == 200

        server.kill()
        server.start(command=WITHOUT_LINUX)
        client = Blocking(server.port)
        messages = client.get("/broker/topics/t/0/records?offset=0&limit=100")["messages"]
        assert [message["value"] for message in messages] == [str(number) for number in range(13)]
        assert client.request("GET", "/kv/n/key", headers={"accept": "application/octet-stream"}).body == b"value"
        assert server.terminate() == 0
        assert "Traceback" not in server.stderr


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.EIO], ids=errno.errorcode.get)
def test_only_an_unsupported_full_sync_falls_back_to_fsync(monkeypatch, caplog, number: int) -> None:
    def fail(*_: int) -> None:
        raise OSError(number, os.strerror(number))

    synced: list[int] = []
    monkeypatch.setattr(platform, "_F_FULLFSYNC", 51)
    monkeypatch.setattr("fcntl.fcntl", fail)
    monkeypatch.setattr("os.fsync", synced.append)
    platform._warn_of_weak_sync.cache_clear()
    if number == errno.EIO:
        with pytest.raises(OSError, match="Input/output"):
            platform._full_fsync(7)
        assert synced == []
    else:
        platform._full_fsync(7)
        platform._full_fsync(8)
        assert synced == [7, 8]
        assert caplog.text.count("power failure") == 1


def test_allocating_by_writing_keeps_existing_bytes(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"data")
    with path.open("r+b") as file:
        platform._fallocate_by_writing(file.fileno(), 2, 2_000_000)
        platform._fallocate_by_writing(file.fileno(), 0, 10)
    assert path.read_bytes() == b"data" + bytes(1_999_998)


@pytest.mark.parametrize("has_eventfd", [True, False])
def test_a_wakeup_is_readable_from_set_until_clear(monkeypatch: pytest.MonkeyPatch, has_eventfd: bool) -> None:
    if not has_eventfd:
        monkeypatch.delattr(os, "eventfd", raising=False)
    with closing(platform.Wakeup()) as wakeup:
        for step, readable in ((wakeup.set, True), (wakeup.clear, False)) * 2:
            step()
            poll = select.poll()
            poll.register(wakeup.descriptor, select.POLLIN)
            assert bool(poll.poll(0)) == readable


def test_the_selector_poll_set_serves_descriptors_in_turn() -> None:
    with ExitStack() as stack:
        poll_set = stack.enter_context(closing(platform._SelectorPollSet()))
        descriptors = []
        for _ in range(9):
            ours, theirs = map(stack.enter_context, socket.socketpair())
            theirs.send(b"x")
            poll_set.register(ours.fileno(), platform.READABLE)
            descriptors.append(ours.fileno())
        poll_set.unregister(descriptors.pop())
        for _ in range(2):
            assert sorted(fd for _ in range(4) for fd, _ in poll_set.poll(0, 2)) == sorted(descriptors)


def test_the_open_file_limit_is_raised_where_the_hard_limit_overstates_it(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = [(256, resource.RLIM_INFINITY)]

    def setrlimit(_kind: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > 24_576:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    process.raise_limit()
    assert limits[-1][0] == 16_384


@pytest.mark.slow
def test_only_the_runtime_package_reads_proc_and_sys() -> None:
    """Ruff bans the Linux-only functions, but cannot ban paths."""
    readers = {path for path in PACKAGE.rglob("*.py") if re.search(r"[\"'}]/(proc|sys)/", path.read_text())}
    # The client is also shipped without the rest of the package, so it has a fallback of its own.
    readers.remove(PACKAGE / "client/workers/child_process.py")
    assert {path.parent.name for path in readers} == {"runtime"}
