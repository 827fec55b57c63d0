"""``ayder schedule`` and the Python client manage the same schedules."""

from datetime import timedelta

import pytest

from ayder.client import AsyncClient, Client, Invalid
from ayder.formats.rfc3339 import parse_time


@pytest.mark.slow
def test_put_list_show_and_delete(cli, node):
    put = ("schedule", "put", "report", "reports", "\udcff", "--cron", "0 6 1 1 *", "--time-zone", "Asia/Tokyo", "-H", "a=b")
    assert "was created" in cli(*put).err
    assert "is unchanged" in cli(*put).err
    assert "0 6 1 1 * (Asia/Tokyo)" in cli("schedule", "list").out.decode()
    assert "value_b64    /w==" in cli("schedule", "get", "report").lines
    assert "was replaced" in cli("schedule", "put", "report", "reports", "v", "--every", "2h", "--catch-up", "0").err
    (shown,) = cli("schedule", "show", "report", "-o", "json").documents
    assert (shown["every_ms"], shown["cron"], shown["catch_up_ms"], shown["headers"]) == (7_200_000, None, 0, {})
    assert cli("schedule", "delete", "report").code == 0
    assert cli("schedule", "rm", "report").code == 1


@pytest.mark.slow
def test_pause_run_and_resume_and_what_a_worker_learns(cli, node, tmp_path):
    put = ("schedule", "put", "billing", "bills", "v", "--cron", "@annually")
    cli(*put)
    assert "is paused" in cli("schedule", "pause", "billing").err
    assert "it is paused" in cli(*put).err and "paused" in cli("schedule", "ls").out.decode()
    (run,) = cli("schedule", "run", "billing", "-o", "json").documents
    cli("work", "bills", "g", "--drain", "--", "sh", "-c", f"echo $AYDER_SCHEDULE $AYDER_SCHEDULED_AT > {tmp_path}/seen")
    name, moment = (tmp_path / "seen").read_text().split()
    assert (name, parse_time(moment)) == ("billing", run["scheduled_at_ms"])
    assert "finished" in cli("queue", "job", "bills", "g", f"{run['partition']}:{run['offset']}").out.decode()
    assert "next fires" in cli("schedule", "resume", "billing").err
    assert cli("schedule", "rm", "billing").code == 0


@pytest.mark.parametrize("timing", [(), ("--every", "1s", "--cron", "@daily"), ("--every", "soon"), ("--cron", "x")])
def test_a_bad_timing_is_rejected(cli, node, timing):
    assert cli("schedule", "put", "bad", "reports", "v", *timing).code != 0
    assert cli("schedule", "show", "bad").code == 1


def test_the_blocking_client(node):
    with Client(node) as client:
        schedule = client.schedule("blocking")
        assert schedule.put("reports", {"n": 1}, every=timedelta(days=1), key="k")["created"]
        assert (schedule.get()["value"], schedule.get()["every_ms"]) == ('{"n":1}', 86_400_000)
        assert "blocking" in client.schedules()
        with pytest.raises(Invalid, match="exactly one"):
            schedule.put("reports", "v")
        assert (schedule.delete(), schedule.delete(), schedule.get()) == (True, False, None)


async def test_the_async_client(node):
    async with AsyncClient(node) as client:
        schedule = client.schedule("async")
        await schedule.put("reports", b"v", cron="@yearly", time_zone="Europe/Berlin")
        assert (await schedule.get())["time_zone"] == "Europe/Berlin"
        assert await schedule.delete()
