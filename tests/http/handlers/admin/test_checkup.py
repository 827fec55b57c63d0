"""``GET /admin/checkup``: the status of a node's peers, and where the ``dev`` token is accepted."""

import pytest

from tests.support.in_process import running, scoped_tokens
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until


@pytest.mark.slow
async def test_a_member_reports_the_status_of_its_peers() -> None:
    async with three_nodes() as cluster:
        follower = cluster.followers[0]
        await until(lambda: all(one.clocks for one in follower.node.peer_status().values()))
        facts = await follower.get("/admin/checkup")
        assert facts["node_id"] not in [one["node_id"] for one in facts["members"]]
        assert len(facts["members"]) == 2
        for one in facts["members"]:
            assert one["connected"] and not one["older_release"] and abs(one["clock_ahead_ms"]) < 60_000


async def test_the_checkup_reports_where_the_dev_token_is_accepted() -> None:
    async with running() as client:
        assert (await client.get("/admin/checkup"))["dev_token"] == "this machine"
    async with running(scoped_tokens(reader="consume:*")) as client:
        assert (await client.holding("reader").call("GET", "/admin/checkup")).status == 403
        assert (await client.get("/admin/checkup"))["clients"] == "loopback"


async def test_the_open_files_include_the_allowances_of_streams_and_long_polls() -> None:
    async with running(http__max_connections=100, http__max_stream_subscribers=3000) as client:
        assert (await client.get("/admin/checkup"))["open_files"]["wanted"] == 100 + 3000 + 3000 + 384
