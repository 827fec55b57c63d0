"""After a restore, no KV version or lease number is reused, however a node arrives at its state."""

import random
import shutil
from types import SimpleNamespace

import pytest

from ayder.config.loading import load_config
from ayder.model.errors import CorruptLog
from ayder.node.offline import restore_counters
from ayder.node.offline.point_in_time import restore_from_archive
from ayder.node.offline.restore import restore
from ayder.node.offline.restore_counters import LEASE_JUMP, VERSION_JUMP
from ayder.node.offline.verify import verify
from tests.node.backup_settings import SMALL, TOML
from tests.support.archiving import archived, archiving
from tests.support.backups import download
from tests.support.in_process_cluster import Cluster, peer_ports
from tests.support.lives import AtLeast, kv_contents, node_on_disk, put, remove_lmdb, write_randomly
from tests.support.three_nodes import NAMES, QUICK_TIMERS, name_of, three_nodes
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

SOURCES = ["backup", "directory", "archive"]
NOW_S = 1_800_000_000
QUEUE = "/broker/queue/jobs/workers"


def restore_into(directory, source, toml="", *, new_cluster=True, **settings):
    """Restore any kind of source, and return the lines of the report."""
    config = load_config({"storage.data_dir": str(directory), **settings}, {}, toml)
    options = {"new_cluster": new_cluster, "incarnation": 77}
    if source.name == "archive":
        findings = restore_from_archive(source.as_uri(), config, until_ms=None, on_progress=lambda size: None, **options)
    else:
        findings = restore(str(source), config, **options)
    assert verify(str(directory)).damages == []
    return findings.report


def restore_member(directory, name, source):
    restore_into(directory / name, source, TOML, **{"raft.node_id": name, "cluster.name": "fresh"})


async def lease(client):
    """Send a job, and return the receipt of its first delivery."""
    await client.produce("jobs", b"a job")
    (job,) = (await client.post(f"{QUEUE}/receive?limit=1&lease_ms=3600000"))["messages"]
    return job["receipt"]


async def new_ticket(client):
    return (await client.post("/tickets", {"url": "/broker/topics/jobs/records"}))["url"]


async def status_with_ticket(client, url):
    return (await client.holding("").ask("GET", url, headers={b"accept": b"text/event-stream"})).status


async def use(client):
    """Use both counters, also in commands that depend on their values."""
    await client.post(f"{QUEUE}/ack", {"receipts": [await lease(client)]})
    first = await put(client, b"price", b"1")
    await put(client, b"price", b"2", expected=first.version)


def counters(client):
    state = client.node.broker.state
    return state.kv.revision, state.queues.last_lease


async def saved(directory, kind, fill=use):
    """Fill the node in ``directory / "old"``, and return a source from which to restore it."""
    source = directory / "saved" / kind
    source.parent.mkdir(parents=True)
    async with archiving(directory / "old") as client:
        await archived(client)  # so that the writes follow the newest checkpoint, and the restore has to apply them
        await fill(client)
        await archived(client)
        if kind == "backup":
            return await download(client, source)
    return shutil.copytree(directory / ("archive" if kind == "archive" else "old"), source)


async def assert_agreement(cluster):
    await use(await cluster.settle())
    leader = await cluster.settle()
    assert counters(leader)[0] > VERSION_JUMP
    assert counters(leader)[1] > LEASE_JUMP
    for follower in cluster.followers:
        assert counters(follower) == counters(leader)
        assert follower.node.broker.state.kv.state_hash == leader.node.broker.state.kv.state_hash
        assert follower.node.broker.state.state_hash == leader.node.broker.state.state_hash


# -- what clients hold ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("kind", SOURCES)
@pytest.mark.parametrize("was_used", [True, False], ids=["used", "empty"])
async def test_what_was_given_out_after_the_restored_point_is_rejected(tmp_path, kind, was_used):
    source = await saved(tmp_path, kind, use if was_used else archived)
    async with node_on_disk(tmp_path / "old") as client:
        revision, last_lease = counters(client)
        lost_version = (await put(client, b"price", b"lost")).version
        lost_receipt = await lease(client)
        lost_ticket = await new_ticket(client)
        cursor = (await client.get("/broker/topics/jobs/records"))["next_cursor"]

    restore_into(tmp_path / "new", source, new_cluster=kind == "directory")  # a backup or an archive needs no option
    async with node_on_disk(tmp_path / "new") as client:
        assert counters(client) == (AtLeast(revision + 1_000_000_000_000), AtLeast(last_lease + 100_000_000_000))
        new_revision, _ = counters(client)
        await put(client, b"price", b"new")
        await lease(client)
        await client.call("PUT", f"/kv/ns/price?cas={lost_version}", b"stale", ok=409)
        await client.call("POST", f"{QUEUE}/ack", {"receipts": [lost_receipt]}, ok=409)
        await new_ticket(client)
        assert await status_with_ticket(client, lost_ticket) == 401
        assert "Read again" in (await client.get(f"/broker/topics/jobs/records?cursor={cursor}", ok=400))["message"]
        for since in (revision, lost_version):
            watch = await client.get(f"/kv/ns?watch=1&since={since}", ok=None)
            assert watch["error"] == "revision_compacted"
        watch = await client.get(f"/kv/ns?watch=1&since={new_revision}")
        assert [change["key"] for change in watch["changes"]] == ["price"]


@pytest.mark.parametrize("kind", SOURCES)
async def test_what_was_given_out_before_the_restored_point_means_the_same(tmp_path, kind):
    held = {}

    async def fill(client):
        await write_randomly(client, seed=1)
        held["version"] = (await put(client, b"price", b"1", retry_key=b"once")).version
        held["receipt"] = await lease(client)
        held["ticket"] = await new_ticket(client)
        held["keys"] = kv_contents(client).listed

    restore_into(tmp_path / "new", await saved(tmp_path, kind, fill))
    async with node_on_disk(tmp_path / "new") as client:
        assert (await put(client, b"price", b"1", retry_key=b"once")).first.version == held["version"]
        assert kv_contents(client).listed == held["keys"]
        assert await status_with_ticket(client, held["ticket"]) == 200
        await client.call("PUT", f"/kv/ns/price?cas={held['version']}", b"2", ok=200)
        await client.call("POST", f"{QUEUE}/ack", {"receipts": [held["receipt"]]}, ok=200)


def set_clock(monkeypatch, unix_s):
    monkeypatch.setattr(restore_counters, "time", SimpleNamespace(time_ns=lambda: unix_s * 10**9))


async def counters_in(directory):
    async with node_on_disk(directory) as client:
        return counters(client)


@pytest.mark.parametrize("kind", SOURCES)
async def test_a_second_restore_of_a_source_starts_above_the_first(tmp_path, monkeypatch, kind):
    source = await saved(tmp_path, kind)
    for name, unix_s in (("first", NOW_S), ("second", NOW_S + 60)):
        set_clock(monkeypatch, unix_s)
        restore_into(tmp_path / name, source)
    revision, last_lease = await counters_in(tmp_path / "first")
    assert await counters_in(tmp_path / "second") == (AtLeast(revision + 10**7), AtLeast(last_lease + 10**6))


async def test_a_restored_directory_jumps_again_and_differently_each_time(tmp_path, monkeypatch):
    set_clock(monkeypatch, NOW_S)
    restore_into(tmp_path / "once", await saved(tmp_path, "backup"))
    for name, unix_s in (("twice", NOW_S + 60), ("again", NOW_S + 120)):
        set_clock(monkeypatch, unix_s)
        restore_into(tmp_path / name, tmp_path / "once")
    revision, last_lease = await counters_in(tmp_path / "once")
    assert await counters_in(tmp_path / "twice") == (AtLeast(revision + VERSION_JUMP), AtLeast(last_lease + LEASE_JUMP))
    revision, last_lease = await counters_in(tmp_path / "twice")
    assert await counters_in(tmp_path / "again") == (AtLeast(revision + 10**7), AtLeast(last_lease + 10**6))
    async with node_on_disk(tmp_path / "again") as client:
        assert len((await client.get("/broker/topics/jobs/0/records"))["messages"]) == 1


@pytest.mark.parametrize("clock_s", [NOW_S, 1000, 10**10], ids=["right", "1970", "2286"])
def test_no_two_of_many_restores_issue_the_same_version(clock_s):
    """Each restores a random earlier state, and then issues up to 1,000 versions a second until the next."""
    draw = random.Random(clock_s)
    issued = [range(1, 5000)]
    for _ in range(200):
        source = draw.choice(draw.choice(issued))
        start = restore_counters.raised(source, VERSION_JUMP, restore_counters.MAX_RAISED_VERSION, clock_s * 10**6)
        assert start >= source + VERSION_JUMP
        elapsed_s = draw.randrange(1, 10 ** draw.randint(1, 5))
        clock_s += elapsed_s
        new = range(start + 1, start + 2 + draw.randrange(1000 * min(elapsed_s, 100)))
        assert not any(new.start < old.stop and old.start < new.stop for old in issued)
        issued.append(new)


async def test_counters_that_are_near_their_limits_stay_and_the_report_warns(tmp_path, monkeypatch):
    source = await saved(tmp_path, "backup")
    with monkeypatch.context() as patch:  # as after thousands of restores
        patch.setattr(restore_counters, "VERSION_JUMP", 2**52 - 2)
        patch.setattr(restore_counters, "LEASE_JUMP", 2**47 - 1)
        restore_into(tmp_path / "high", source)
    assert "restart all clients" in "\n".join(restore_into(tmp_path / "new", tmp_path / "high"))
    async with node_on_disk(tmp_path / "new") as client:
        await use(client)
        assert counters(client) == (2**52 + 2, 2**47 + 1)


# -- agreement --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("kind", SOURCES)
async def test_initial_members_agree_and_so_does_one_that_is_wiped(tmp_path, kind):
    source = await saved(tmp_path, kind)
    for name in NAMES:
        restore_member(tmp_path / "new", name, source)
    async with three_nodes(tmp_path / "new", **SMALL) as cluster:
        await assert_agreement(cluster)
        wiped = name_of(cluster.followers[0])
        await cluster.stop(wiped)
        shutil.rmtree(cluster.data_dir(wiped))
        await cluster.start(wiped)
        await assert_agreement(cluster)


async def test_a_member_that_is_added_later_agrees(tmp_path, nursery):
    cluster = Cluster(tmp_path / "new", peer_ports(NAMES[:2]), nursery=nursery, settings=dict(QUICK_TIMERS), is_converted=True)
    restore_into(cluster.data_dir("n1"), await saved(tmp_path, "backup"), **{"raft.node_id": "n1"})
    await cluster.start("n1")
    leader = await cluster.settle()
    await cluster.start("n2")
    addresses = {name: {"advertise_addr": f"127.0.0.1:{port}"} for name, port in cluster.ports.items()}
    await leader.post("/ha/membership/add", {"node_id": "n2", **addresses["n2"], "this_node": addresses["n1"]})
    await assert_agreement(cluster)
    await cluster.stop_all()


async def test_a_member_from_an_unrelated_source_is_detected(tmp_path, nursery):
    """The two logs have the same length and terms, and differ only before the restore entry."""
    earlier = await saved(tmp_path / "earlier", "backup")
    later = await saved(tmp_path / "later", "backup")
    for name, source in zip(NAMES, (later, later, earlier), strict=True):
        restore_member(tmp_path / "new", name, source)
    cluster = Cluster(tmp_path / "new", peer_ports(NAMES), nursery=nursery, settings=QUICK_TIMERS | {"cluster.name": "fresh"})
    await cluster.start("n1")
    await cluster.start("n2")
    await cluster.settle()
    await cluster.start("n3")
    await until(lambda: cluster.running["n3"].node.driver.consensus.rollback.has_other_history)
    await cluster.stop_all()


@pytest.mark.parametrize("kind", SOURCES)
async def test_a_rebuilt_kv_store_agrees(tmp_path, kind):
    restore_into(tmp_path / "new", await saved(tmp_path, kind))
    async with node_on_disk(tmp_path / "new") as client:
        await use(client)
        before = kv_contents(client)
        counted = counters(client)
    remove_lmdb(tmp_path / "new")
    async with node_on_disk(tmp_path / "new") as client:
        assert kv_contents(client) == before
        assert counters(client) == counted


@pytest.mark.parametrize("lost", ["*.kvx", "*.ckp"])
async def test_the_earlier_log_is_never_replayed_in_place_of_a_lost_file(tmp_path, lost):
    restore_into(tmp_path / "new", await saved(tmp_path, "backup"))
    (path,) = (tmp_path / "new").glob(f"checkpoints/{lost}")
    path.unlink()
    assert verify(str(tmp_path / "new")).damages
    with pytest.raises(CorruptLog, match="restore a backup"):
        async with node_on_disk(tmp_path / "new"):
            pass
