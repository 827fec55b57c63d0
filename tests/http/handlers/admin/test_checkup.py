"""``GET /admin/checkup``: the status of a node's peers, and where the ``dev`` token is accepted."""

import attrs
import hypercorn.config
import pytest

from ayder.config.loading import load_config
from ayder.config.settings import StartedWith
from ayder.http.hypercorn_support.hypercorn_options import listeners
from ayder.node.monitoring.host_info import machine_info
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


TLS = {"certfile": "certificate.pem", "keyfile": "key.pem"}


@pytest.mark.parametrize(
    ("options", "clients", "dev_token"),
    [
        ({"bind": ["127.0.0.1:1", "[::1]:1", "localhost", "unix:socket"]}, "loopback", "this machine"),
        ({"bind": ["127.0.0.1:1", "0.0.0.0:2"]}, "http", "everybody"),
        ({"bind": "0.0.0.0:1", "insecure_bind": "127.0.0.1:2", **TLS}, "https", "everybody"),
        ({"bind": "127.0.0.1:1", "insecure_bind": "[::]:2", **TLS}, "http", "everybody"),
    ],
)
def test_the_listeners_of_hypercorn_decide_who_can_connect(options, clients, dev_token) -> None:
    bound = listeners(hypercorn.config.Config.from_mapping(options))
    config = load_config({"storage.log": "memory", "auth.insecure_dev": "true"}, {}, None, bind_known=False)
    started_with = StartedWith(flags={}, file=None, bind_known=False, listeners=bound)
    info = machine_info(attrs.evolve(config, started_with=started_with))
    assert (info["clients"], info["dev_token"]) == (clients, dev_token)


async def test_the_open_files_include_the_allowances_of_streams_and_long_polls() -> None:
    async with running(http__max_connections=100, http__max_stream_subscribers=3000) as client:
        assert (await client.get("/admin/checkup"))["open_files"]["wanted"] == 100 + 3000 + 3000 + 384
