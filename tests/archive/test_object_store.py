"""The archive in a real S3 service, SeaweedFS, on loopback."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")

from ayder.archive.bucket import Bucket, BucketError, MissingObject, bucket_of
from ayder.archive.envelope import Envelope
from ayder.broker.cleaning import erasure
from ayder.config.loading import load_config
from ayder.node.offline.point_in_time import restore_from_archive
from tests.archive.erased_objects import BODY, filled
from tests.archive.seaweed import BUCKET, PROGRAM, SETTINGS, running_seaweed
from tests.support.archiving import archived
from tests.support.backups import everything, populate
from tests.support.erasure import VALUE
from tests.support.lives import node_on_disk

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(PROGRAM is None, reason="SeaweedFS is not installed: its program weed is needed (conda-forge has it)"),
]


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_seaweed(tmp_path_factory.mktemp("s3") / "seaweed") as url:
        yield url


def bucket(service: str, folder: str, **more: str) -> Bucket:
    settings = {"archive.endpoint": service} | {name.replace("__", "."): value for name, value in (SETTINGS | more).items()}
    opened = bucket_of(f"s3://{BUCKET}/{folder}", load_config(settings, {}, "").archive)
    deadline = time.monotonic() + 60
    while not more:  # the service responds before it can store objects
        try:
            opened.put_new("begun", b"")
            break
        except BucketError:
            assert time.monotonic() < deadline
            time.sleep(0.2)
    return opened


def test_names_are_written_once_and_listed_in_pages(service: str) -> None:
    opened = bucket(service, "names")
    assert (opened.put_new("l/log/1", b"one"), opened.put_new("l/log/1", b"other"), opened.get("l/log/1")) == (
        True,
        False,
        b"one",
    )
    names = [f"l/log/{number:04x}" for number in range(1010)]  # a listing page holds 1,000 objects

    async def fill() -> None:
        async with trio.open_nursery() as nursery:
            for at in range(10):
                nursery.start_soon(trio.to_thread.run_sync, lambda at=at: [opened.put_new(name, b"") for name in names[at::10]])

    trio.run(fill)
    assert [one.name for one in opened.objects("l/log")] == sorted([*names, "l/log/1"])
    assert [one.name for one in opened.objects("l/log", "l/log/03ee")] == [*names[0x3EF:], "l/log/1"]
    assert opened.folders() == ["l"]
    opened.delete([*names, "l/log/1", "l/log/none"])
    assert list(opened.objects("l/log")) == []
    with pytest.raises(MissingObject, match="names/l/log/1: there is no such object"):
        opened.get("l/log/1")


def test_the_service_accepts_checksums_and_is_not_taken_to_keep_versions(service: str) -> None:
    bucket(service, "checksums")  # waits until the service is ready
    opened = bucket(service, "checksums", archive__checksums="true")
    assert opened.put_new("l/log/1", b"one")
    assert opened.get("l/log/1") == b"one"
    opened.delete(["l/log/1"])
    assert list(opened.objects("l/log")) == []
    assert not opened.keeps_versions


def test_a_wrong_key_gives_an_error_that_does_not_reveal_it(service: str) -> None:
    with pytest.raises(BucketError) as caught:
        bucket(service, "names", archive__secret_access_key="a wrong one").put_new("x", b"")
    assert "a wrong one" not in str(caught.value) and "s3://copies/names/x" in str(caught.value)


async def test_a_node_is_restored_from_a_bucket(service: str, tmp_path: Path) -> None:
    await trio.to_thread.run_sync(bucket, service, "ready")
    url, key = f"s3://{BUCKET}/nodes/a", "5" * 64
    settings = SETTINGS | {"archive__endpoint": service, "archive__encryption_key": key}
    async with node_on_disk(tmp_path / "a", archive__url=url, archive__interval_ms=100, **settings) as client:
        await populate(client)
        source = await everything(client)
        archive = client.node.archive
        with trio.fail_after(60):
            while archive.lag_entries or archive.reach() is None or archive._log.cursor.snapshot is None:
                await trio.sleep(0.05)
    flags = {name.replace("__", "."): value for name, value in settings.items()}
    config = load_config({"storage.data_dir": str(tmp_path / "b"), **flags}, {}, "")
    found = await trio.to_thread.run_sync(
        lambda: restore_from_archive(url, config, until_ms=None, new_cluster=False, incarnation=7, on_progress=lambda _size: None)
    )
    assert found.damages == []
    async with node_on_disk(tmp_path / "b") as client:
        assert await everything(client) == source.in_new_cluster()


async def test_erased_data_is_gone_from_a_bucket(service: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure, "_POLL_INTERVAL_S", 0.05)
    place = await trio.to_thread.run_sync(bucket, service, "erased")
    settings = SETTINGS | {"archive__endpoint": service, "archive__encryption_key": "5" * 64}
    envelope = Envelope(b"\x55" * 32)

    def left() -> set[str]:
        names = [one.name for folder in place.folders() for one in place.objects(folder)]
        return {name for name in names if VALUE in envelope.decode(name, place.get(name))}

    async with node_on_disk(tmp_path / "a", archive__url=f"s3://{BUCKET}/erased", archive__interval_ms=100, **settings) as client:
        await filled(client)
        await archived(client)
        assert await trio.to_thread.run_sync(left)
        begun = await client.post("/broker/erase", BODY)
        with trio.fail_after(60):
            while not (await client.get(f"/broker/erase/{begun['id']}"))["archive_done"]:
                await trio.sleep(0.05)
        assert await trio.to_thread.run_sync(left) == set()
