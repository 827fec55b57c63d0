"""No membership or transfer request stops a cluster in which one member is down, or has a disk that is full or hangs."""

from contextlib import ExitStack

import pytest
import trio

from tests.support.growing import FIRST, growing
from tests.support.hung_disks import disk_on_reserve, full_disk, hung_disk
from tests.support.ports import free_ports
from tests.support.soak import in_soak
from tests.support.three_nodes import cluster_of, eligible, leads, name_of, three_nodes
from tests.support.waiting import until


def marks_of(size, down, target):
    """CI runs every cell of three members. Of five, it has each member down once, and as the target once."""
    if (size, down, target) == (3, 1, 2):
        return []
    if size == 3 or target == 2 * down % size:
        return [pytest.mark.slow]
    return [pytest.mark.soak]


CELLS = [
    pytest.param(size, down, target, marks=marks_of(size, down, target))
    for size in (3, 5)
    for down in range(size)
    for target in range(size)
]
"""Members are numbered with the first leader as 0."""
DISK_CELLS = [
    pytest.param(size, failed, target, marks=[] if size == 3 else [pytest.mark.soak])
    for size in (3, 5)
    for failed in range(size)
    for target in range(size)
]


async def ask(cluster, path, **body):
    """Send a request to the leader, check that the cluster accepts a write afterwards, and return the response."""
    await until(lambda: leads(cluster))
    reply = await cluster.leader.call("POST", path, body)
    await write_eventually(cluster)
    return reply


async def write_eventually(cluster):
    with trio.fail_after(20):
        while not leads(cluster) or (await cluster.leader.call("PUT", "/kv/a/b", b"1")).status != 200:
            await trio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "down", "target"), CELLS)
async def test_every_request_for_every_target_while_a_member_is_down(size, down, target, virtual_time):
    async with cluster_of(size) as cluster:
        names = [name_of(client) for client in (cluster.leader, *cluster.followers)]
        for client in cluster.followers:
            await eligible(client)
        await cluster.stop(names[down])
        name, is_down = names[target], target == down

        # The removal comes first, while the member has been silent for less than an election timeout.
        removal = await ask(cluster, "/ha/membership/remove", node_id=name)
        if size == 3 and not is_down:
            assert (removal.status, removal.json()["outcome"]) == (409, "not_applied")
            assert f"does not hear from {names[down]}" in removal.json()["message"]
            assert len(cluster.leader.node.driver.consensus.voters) == 3
        else:
            assert removal.status == 200

        assert (await ask(cluster, "/ha/membership/add", node_id=name)).status == 200
        assert (await ask(cluster, "/ha/membership/promote", node_id=name)).status == (409 if is_down else 200)
        assert (await ask(cluster, "/ha/transfer", node_id=name)).status == (400 if is_down else 200)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [full_disk, hung_disk])
@pytest.mark.parametrize(("size", "failed", "target"), DISK_CELLS)
async def test_every_request_for_every_target_while_a_disk_has_failed(size, failed, target, fault, virtual_time):
    async with cluster_of(size) as cluster:
        clients = [cluster.leader, *cluster.followers]
        names = [await eligible(client) for client in clients]
        name, has_failed = names[target], target == failed
        with fault(clients[failed].node):
            # The removal comes first, while the member still has the whole log.
            removal = await ask(cluster, "/ha/membership/remove", node_id=name)
            if failed == 0 and removal.status != 200:  # the leader has handed over, so a client would ask the next one
                removal = await ask(cluster, "/ha/membership/remove", node_id=name)
            if size == 3 and not has_failed:
                assert (removal.status, removal.json()["outcome"]) == (409, "not_applied")
                assert names[failed] in removal.json()["message"]
                assert (await cluster.leader.get("/ha/membership"))["membership"]["voters_new_mask"] == 0b111
            else:
                assert removal.status == 200

            assert (await ask(cluster, "/ha/membership/add", node_id=name)).status == 200
            assert (await ask(cluster, "/ha/membership/promote", node_id=name)).status == (409 if has_failed else 200)
            assert (await ask(cluster, "/ha/transfer", node_id=name)).status == (400 if has_failed else 200)


async def status_of(cluster, client):
    nodes = (await cluster.leader.get("/ha/nodes"))["nodes"]
    return next(node for node in nodes if node["node_id"] == name_of(client))


@pytest.mark.slow
@pytest.mark.parametrize("writes", [1, in_soak(100)])
@pytest.mark.parametrize("fault", [full_disk, hung_disk])
async def test_a_member_that_stores_no_entries_is_behind_until_it_resumes(fault, writes, virtual_time):
    async with three_nodes() as cluster:
        failed, healthy = cluster.followers
        with fault(failed.node):
            for _ in range(writes):
                await cluster.leader.call("PUT", "/kv/a/b", b"1", ok=200)
            await trio.sleep(12)
            status = await status_of(cluster, failed)
            assert status["state"] == "behind"
            assert "stored no log entry" in status["reason"]
            assert "its disk" in status["reason"]  # ``ayder doctor`` chooses its advice by these words
            assert (await status_of(cluster, healthy))["state"] == "ready"
            assert (await failed.call("GET", "/ready")).status == (200 if fault is full_disk else 503)
        await trio.sleep(2)
        status = await status_of(cluster, failed)
        assert (status["state"], status["reason"]) == ("ready", None)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [full_disk, hung_disk])
async def test_no_change_begins_while_every_disk_has_failed(fault, virtual_time):
    async with three_nodes() as cluster:
        leader, (first, second) = cluster.leader, cluster.followers
        with fault(leader.node), fault(first.node), fault(second.node):
            assert (await leader.call("POST", "/ha/membership/remove", {"node_id": name_of(first)})).status == 409
            await trio.sleep(4)
            assert [node["state"] for node in (await leader.get("/ha/nodes"))["nodes"]] == ["behind"] * 3


@pytest.mark.slow
async def test_a_voter_that_lags_under_constant_writes_still_counts(virtual_time):
    async def write():
        while True:
            await leader.call("PUT", "/kv/a/b", b"1")
            await trio.sleep(0.01)

    async def pause_the_disk():
        with hung_disk(slow.node):
            await trio.sleep(2)

    async with three_nodes() as cluster, trio.open_nursery() as nursery:
        leader, (slow, other) = cluster.leader, cluster.followers
        nursery.start_soon(write)
        nursery.start_soon(pause_the_disk)
        await trio.sleep(0.2)
        assert (await leader.call("POST", "/ha/membership/remove", {"node_id": name_of(other)})).status == 200
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_member_can_be_added_again_only_with_its_own_addresses(virtual_time):
    peer, http, other = (f"127.0.0.1:{port}" for port in free_ports(3))
    async with three_nodes() as cluster:
        await cluster.leader.post("/ha/membership/add", {"node_id": "d", "advertise_addr": peer, "http_addr": http})
        before = (await cluster.leader.get("/ha/membership"))["membership"]["nodes"]
        for addresses, expected in [
            ({}, (200, None)),
            ({"advertise_addr": peer}, (200, None)),
            ({"advertise_addr": peer, "http_addr": http}, (200, None)),
            ({"http_addr": f"http://{http}"}, (200, None)),
            ({"advertise_addr": other}, (400, "advertise_addr")),
            ({"advertise_addr": other, "http_addr": http}, (400, "advertise_addr")),
            ({"advertise_addr": "no port"}, (400, "advertise_addr")),
            ({"advertise_addr": peer, "http_addr": other}, (400, "http_addr")),
            ({"http_addr": f"https://{http}"}, (400, "http_addr")),
        ]:
            reply = await cluster.leader.call("POST", "/ha/membership/add", {"node_id": "d", **addresses})
            assert (reply.status, reply.json().get("parameter")) == expected, addresses
        assert (await cluster.leader.get("/ha/membership"))["membership"]["nodes"] == before


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5])
async def test_requests_that_depend_on_a_voter_that_is_down(size, virtual_time):
    async with cluster_of(size) as cluster:
        down, *others = [await eligible(client) for client in cluster.followers]
        await cluster.stop(down)
        assert (await ask(cluster, "/ha/transfer", node_id=down)).status == 504
        all_but_the_leader = await ask(cluster, "/ha/membership/remove", node_ids=others)
        assert all_but_the_leader.status == 409
        assert (await ask(cluster, "/ha/transfer")).json()["node_id"] in others
        address = f"127.0.0.1:{free_ports(2)[0]}"
        assert (await ask(cluster, "/ha/membership/add", node_id="absent", advertise_addr=address)).status == 200
        assert (await ask(cluster, "/ha/membership/promote", node_id="absent")).status == 409
        assert (await ask(cluster, "/ha/membership/remove", node_ids=["absent", down])).status == 200


@pytest.mark.slow
async def test_only_members_that_are_down_are_reported(virtual_time):
    async with three_nodes() as cluster:
        leader = cluster.leader
        down, healthy = map(name_of, cluster.followers)
        await cluster.stop(down)
        await trio.sleep(5)
        refusal = await ask(cluster, "/ha/membership/remove", node_id=name_of(leader))
        assert f"does not hear from {down};" in refusal.json()["message"]

        assert (await ask(cluster, "/ha/membership/remove", node_id=down)).status == 200
        assert [member["node_id"] for member in (await leader.get("/admin/checkup"))["members"]] == [healthy]
        metrics = (await leader.call("GET", "/metrics")).body.decode()
        assert f'peer_connected{{peer="{healthy}"}} 1' in metrics
        assert f'peer_connected{{peer="{down}"}}' not in metrics


@pytest.mark.slow
async def test_a_cluster_grows_from_one_node_and_replaces_a_dead_member(tmp_path, virtual_time):
    async with growing(tmp_path, "node-2", "node-3", "node-4") as cluster:
        await cluster.start("node-2")
        await cluster.leader.post("/ha/membership/add", cluster.addition("node-2"))
        await cluster.settle()
        await cluster.stop("node-2")
        assert (await ask(cluster, "/ha/membership/promote", node_id="node-2")).status == 409

        await cluster.start("node-2")
        await cluster.promote("node-2")
        await cluster.grow("node-3")
        await cluster.stop("node-3")
        await cluster.grow("node-4")
        assert (await ask(cluster, "/ha/membership/remove", node_id="node-3")).status == 200
        assert cluster.leader.node.driver.consensus.voters == (FIRST, "node-2", "node-4")


@pytest.mark.sampled
@pytest.mark.parametrize(("own", "given", "scheme"), [("https", "", "https"), ("http", "", "http"), ("https", "http://", "http")])
async def test_added_members_inherit_the_scheme_of_the_node_that_adds_them(own, given, scheme, tmp_path, virtual_time):
    async with growing(tmp_path) as cluster:
        for name in ("node-2", "node-3"):
            addition = cluster.addition(name)
            addition["this_node"]["http_addr"] = f"{own}://127.0.0.1:{cluster.http_port(FIRST)}"
            addition["http_addr"] = given + addition["http_addr"]
            await cluster.leader.post("/ha/membership/add", addition)
        nodes = (await cluster.leader.get("/ha/nodes"))["nodes"]
        assert [node["http_url"].partition(":")[0] for node in nodes] == [own, scheme, scheme]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "full", "removed", "status"),
    [
        (3, [1], [0], 409),
        (3, [1], [2], 409),
        (3, [1], [1], 200),
        (3, [1], [1, 2], 200),
        (3, [1, 2], [1], 200),
        (5, [1], [3], 200),
        (5, [1, 2], [3], 409),
        (5, [1, 2], [1, 3, 4], 409),
    ],
)
async def test_a_member_that_writes_into_its_reserve_cannot_replace_a_healthy_one(size, full, removed, status, virtual_time):
    async with cluster_of(size) as cluster:
        leader, clients = cluster.leader, [cluster.leader, *cluster.followers]
        names = [await eligible(client) for client in clients]
        request = {"node_ids": [names[number] for number in removed]}
        with ExitStack() as faults:
            for number in full:
                faults.enter_context(disk_on_reserve(clients[number].node))
            await leader.call("PUT", "/kv/a/b", b"1", ok=200)
            await trio.sleep(0.1)
            assert "disk is full" in str((await clients[full[0]].get("/ready"))["warnings"])
            removal = await leader.call("POST", "/ha/membership/remove", request)
        assert removal.status == status
        if status == 409:
            assert "a full disk" in removal.json()["message"]
            assert len(leader.node.driver.consensus.voters) == size
            await leader.call("PUT", "/kv/a/b", b"2", ok=200)
            assert (await leader.call("POST", "/ha/membership/remove", request)).status == 200


@pytest.mark.slow
async def test_a_leader_whose_disk_is_full_does_not_count_itself(virtual_time):
    async with three_nodes() as cluster:
        cluster.leader.node.driver.is_disk_full = lambda: True
        removal = await cluster.leader.call("POST", "/ha/membership/remove", {"node_id": name_of(cluster.followers[0])})
        assert f"a full disk is reported by {name_of(cluster.leader)};" in removal.json()["message"]


@pytest.mark.slow
async def test_a_member_that_is_down_can_be_removed_while_another_writes_into_its_reserve(virtual_time):
    async with three_nodes() as cluster:
        full, down = cluster.followers
        with disk_on_reserve(full.node):
            await cluster.stop(await eligible(down))
            await trio.sleep(5)
            await cluster.leader.call("POST", "/ha/membership/remove", {"node_id": name_of(down)}, ok=200)
            await cluster.leader.call("DELETE", "/kv/a/b", ok=200)
        await write_eventually(cluster)


@pytest.mark.slow
async def test_a_member_that_cannot_write_can_be_removed_while_another_writes_into_its_reserve(virtual_time):
    async with three_nodes() as cluster:
        on_reserve, failed = cluster.followers
        name = await eligible(failed)
        with disk_on_reserve(on_reserve.node), full_disk(failed.node):
            await cluster.leader.call("PUT", "/kv/a/b", b"1", ok=200)
            await trio.sleep(0.1)
            removal = await cluster.leader.call("POST", "/ha/membership/remove", {"node_id": name})
        assert removal.status == 200


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
async def test_a_refusal_advises_a_removal_only_if_that_would_succeed(size, virtual_time):
    async with three_nodes() as cluster:
        leader, (failed, other) = cluster.leader, cluster.followers
        if size == 2:
            await leader.post("/ha/membership/remove", {"node_id": name_of(other)})
        with full_disk(failed.node):
            refusal = await leader.call("POST", "/ha/membership/remove", {"node_id": name_of(leader)})
            removal = await leader.call("POST", "/ha/membership/remove", {"node_id": name_of(failed)})
        assert refusal.status == 409
        assert ("remove" in refusal.json()["message"]) == (removal.status == 200) == (size == 3)
