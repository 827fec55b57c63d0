"""Start-up with a damaged data directory: torn tails are truncated, and corruption of synced data is refused.

A damaged checkpoint falls back to the previous one. Each test starts from a copy of a directory left by a killed server.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import attrs
import pytest

from tests.support.server import Launch, Server, ServerDied, by_hypercorn_alone, by_serve
from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking
from tests.system.chaos.idle import wait_until_idle
from tests.system.chaos.seeded import SEED

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

RECORDS = 160
RECORDS_PER_WAIT = 40
"""Fewer than a segment holds, because a node that is behind with sealing skips checkpoints."""
ADVICE = "restore"


@attrs.frozen
class Left:
    """A killed server's data directory, its acknowledged values, and its open segment after further writes."""

    data: Path
    values: list[str]
    continued: bytes
    node_id: str


@pytest.fixture(scope="module")
def left(tmp_path_factory: pytest.TempPathFactory) -> Left:
    """Build a data directory with sealed segments, two checkpoints and a synced open segment."""
    directory = tmp_path_factory.mktemp("left")
    values = [f"{n} " + "v" * 900 for n in range(RECORDS)]
    with Server(directory) as server:
        server.start()
        client = Blocking(server.port)
        for n, value in enumerate(values):
            assert client.post("/broker/topics/t/produce?partition=0", value.encode())["offset"] == n
            if n % RECORDS_PER_WAIT == 0:
                wait_until_idle(server)
        wait_until_idle(server)
        assert client.get("/admin/sealed/status")["sealed_segments"] >= 2
        assert len(server.checkpoints) == 2
        server.kill()
        kept = directory / "kept"
        shutil.copytree(server.data, kept)
        open_segment = server.segments[-1].name
        server.start()
        for n in range(5):
            Blocking(server.port).post("/broker/topics/t/produce?partition=0", f"later {n}".encode() + b"w" * 300)
        server.kill()
        continued = (server.data / "log" / open_segment).read_bytes()
    return Left(kept, values, continued, server.node_id)


@pytest.fixture
def image(left: Left, tmp_path: Path) -> Iterator[Server]:
    """Provide a server, not yet started, on a fresh copy of the data directory."""
    with Server(tmp_path / "node", raft__node_id=left.node_id) as server:
        shutil.copytree(left.data, server.data)
        yield server


def check_serves(server: Server, left: Left) -> None:
    """Assert that the server starts, serves all acknowledged records and accepts writes."""
    server.start()
    client = Blocking(server.port)
    page = client.get("/broker/topics/t/0/records?limit=1000")
    assert [one["value"] for one in page["messages"]][:RECORDS] == left.values
    assert client.post("/broker/topics/t/produce?partition=0", b"more")["offset"] == page["high_watermark"]


def check_refuses(server: Server, damaged: Path) -> None:
    """Assert that start-up fails, names the damaged file, gives advice and changes nothing."""
    before = {path: path.read_bytes() for path in server.data.rglob("*") if path.is_file() and path.name != "lock"}
    with pytest.raises(ServerDied):
        server.start()
    assert server.wait() not in (0, None)
    assert damaged.name in server.stderr and ADVICE in server.stderr, server.stderr
    assert {path: path.read_bytes() for path in before} == before


def check_serves_the_rest(server: Server, left: Left, damaged: Path) -> None:
    server.start()
    client = Blocking(server.port)
    assert damaged.name in client.get("/ready")["warnings"][0]
    for offset in (0, len(left.values) - 1):
        page = client.get(f"/broker/topics/t/0/records?offset={offset}&limit=1")
        assert page["messages"][0]["value"] == left.values[offset]


def end_of_data(segment: bytes) -> int:
    return len(segment.rstrip(b"\0"))


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1 << (at % 8)
    path.write_bytes(data)


# -- torn tails -----------------------------------------------------------------------------------------------------------
def cut(data: bytes, _continued: bytes, tail: int, length: int) -> bytes:
    return data[: tail + length]


def garbage(data: bytes, _continued: bytes, tail: int, length: int) -> bytes:
    return data[:tail] + random.Random(length).randbytes(length) + data[tail + length :]


def half_written(data: bytes, continued: bytes, tail: int, length: int) -> bytes:
    """Append only the first ``length`` bytes of the next frames."""
    return data[:tail] + continued[tail : tail + length] + data[tail + length :]


def half_written_then_cut(_data: bytes, continued: bytes, tail: int, length: int) -> bytes:
    return continued[: tail + length]


def last_bytes_zero(_data: bytes, continued: bytes, tail: int, length: int) -> bytes:
    """Append the next frames, with zeros in place of their last ``length`` bytes."""
    end = end_of_data(continued)
    return continued[: max(tail, end - length)] + b"\0" * (len(continued) - max(tail, end - length))


@pytest.mark.parametrize(
    "tear", [cut, garbage, half_written, half_written_then_cut, last_bytes_zero], ids=lambda tear: tear.__name__
)
def test_a_torn_tail_loses_no_acknowledged_record(
    tear: Callable[[bytes, bytes, int, int], bytes], left: Left, image: Server
) -> None:
    """The lengths cover one byte, a partial frame header, a sector and a random value."""
    segment = image.segments[-1]
    original = segment.read_bytes()
    tail = _tail(original, left.continued)
    for length in (1, 47, 512, random.Random(SEED).randrange(2, 600)):
        shutil.rmtree(image.data)
        shutil.copytree(left.data, image.data)
        segment.write_bytes(tear(original, left.continued, tail, length))
        check_serves(image, left)
        image.kill()


def _tail(original: bytes, continued: bytes) -> int:
    """Return the first position that differs, where the later writes begin (a frame's magic number is not zero)."""
    return next(at for at, (old, new) in enumerate(zip(original, continued, strict=False)) if old != new)


# -- corruption --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("launch", [by_serve, by_hypercorn_alone], ids=lambda launch: launch.name)
def test_a_flipped_bit_in_synced_data_is_refused(launch: Launch, left: Left, tmp_path: Path) -> None:
    """Acknowledged data must not be silently truncated or skipped."""
    with Server(tmp_path / "node", launch, raft__node_id=left.node_id) as server:
        shutil.copytree(left.data, server.data)
        segment = server.segments[-1]
        flip(segment, end_of_data(segment.read_bytes()) // 2)
        check_refuses(server, segment)


@pytest.mark.parametrize("from_end", [1, 100, 200])
def test_a_seal_with_several_damaged_bytes_costs_only_that_segment(from_end: int, left: Left, image: Server) -> None:
    segment = image.segments[1]
    flip(segment, segment.stat().st_size - from_end)
    flip(segment, segment.stat().st_size - from_end - 1)
    check_serves_the_rest(image, left, segment)


def test_one_damaged_byte_of_a_seal_is_corrected(left: Left, image: Server) -> None:
    segment = image.segments[1]
    flip(segment, segment.stat().st_size - 100)
    check_serves(image, left)


def test_a_missing_segment_costs_only_its_records(left: Left, image: Server) -> None:
    segment = image.segments[1]
    segment.unlink()
    check_serves_the_rest(image, left, segment)


def test_a_truncated_open_segment_is_refused(image: Server) -> None:
    """Synced bytes are missing, so this is not a torn tail."""
    segment = image.segments[-1]
    data = segment.read_bytes()
    segment.write_bytes(data[: end_of_data(data) // 2])
    check_refuses(image, segment)


@pytest.mark.parametrize("damage", ["missing", "both slots", "empty"])
def test_without_its_meta_file_a_log_is_refused(damage: str, image: Server) -> None:
    """Without it, the node does not know how much it synced or how it voted."""
    meta = image.data / "log" / "meta"
    if damage == "missing":
        meta.unlink()
    elif damage == "empty":
        meta.write_bytes(b"")
    else:
        flip(meta, 40)
        flip(meta, 4096 + 40)
    check_refuses(image, meta)


@pytest.mark.parametrize("slot", [0, 4096])
def test_one_damaged_slot_of_the_meta_file_is_survived(slot: int, left: Left, image: Server) -> None:
    flip(image.data / "log" / "meta", slot + 40)
    check_serves(image, left)


def test_corruption_in_a_sealed_segment_is_reported_and_never_served(left: Left, image: Server) -> None:
    """Sealed segments are not read at start-up. Reading the corrupt record fails, and other records are served."""
    segment = image.segments[0]
    data = segment.read_bytes()
    at = data.index(left.values[20].encode()) + 300
    flip(segment, at)
    image.start()
    client = Blocking(image.port)
    reply = client.request("GET", "/broker/topics/t/0/records?offset=20&limit=1")
    assert reply.status == 500 and reply.json["error"] == "storage_damaged", reply
    rest = client.get(f"/broker/topics/t/0/records?offset=100&limit={RECORDS}")
    assert [one["value"] for one in rest["messages"]] == left.values[100:]


def test_a_standalone_node_finds_and_reports_corruption_by_scrubbing(left: Left, tmp_path: Path) -> None:
    """The node keeps running, because the other records are intact and no peer could repair the damage."""
    with Server(tmp_path / "node", raft__node_id=left.node_id, storage__scrub_interval_hours=0.0003) as server:
        shutil.copytree(left.data, server.data)
        segment, checkpoint = server.segments[0], server.checkpoints[0]
        flip(segment, segment.read_bytes().index(left.values[20].encode()) + 300)
        flip(checkpoint, checkpoint.stat().st_size // 2)
        server.start()
        client = Blocking(server.port)
        for path in (segment, checkpoint):
            wait_for(lambda path=path: f"found a damaged file file={path.name}" in server.stderr, f"{path.name} was not found")
        wait_for(lambda: client.metric("ayder_scrub_damaged_files") == 1, "the checkpoint was not replaced", interval=0.1)
        # The checkpoint counts twice if it is replaced while the scrubber reads it.
        assert client.metric("ayder_scrub_damages_total") in (2, 3)
        status = client.get("/ready")
        assert status["ready"] is True
        assert segment.name in status["warnings"][0]
        rest = client.get(f"/broker/topics/t/0/records?offset=100&limit={RECORDS}")
        assert [one["value"] for one in rest["messages"]] == left.values[100:]


# -- checkpoints --------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("damage", ["flipped", "empty", "missing"])
def test_a_damaged_checkpoint_falls_back_to_the_previous_one(damage: str, left: Left, image: Server) -> None:
    newest = image.checkpoints[-1]
    if damage == "flipped":
        flip(newest, newest.stat().st_size // 2)
    elif damage == "empty":
        newest.write_bytes(b"")
    else:
        newest.unlink()
    check_serves(image, left)
    older = int(image.checkpoints[0].stem.partition("-")[2], 16)
    assert damage == "missing" or (newest.name in image.stderr and f"checkpoint_index={older}" in image.stderr)


def test_without_any_checkpoint_the_whole_log_is_applied(left: Left, image: Server) -> None:
    for checkpoint in image.checkpoints:
        flip(checkpoint, 40)
    check_serves(image, left)
    assert "checkpoint_index=0" in image.stderr
