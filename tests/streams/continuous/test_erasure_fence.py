"""An erasure restarts only the queries that read its topics, and no step that they computed earlier follows it in the log."""

import pytest
import trio
import trio.testing

from ayder.model.commands import Erase
from ayder.model.owners import digest_of
from ayder.streams.continuous.erasing.query_state import StateEraser
from ayder.streams.continuous.row_check import RowCheck
from ayder.streams.continuous.runner import StreamRunner
from ayder.streams.continuous.supervisor import StreamSupervisor
from tests.streams.erased_keys import ANN, SETTINGS, erase, frequent_polling, produce_keyed  # noqa: F401 - a fixture
from tests.streams.stream_requests import DECLARED_COUNT, JOIN, put, until_read
from tests.support.erasure import erased
from tests.support.in_process import running
from tests.support.waiting import until

pytestmark = pytest.mark.slow
QUERIES = {
    "first": DECLARED_COUNT,
    "second": {"source": {"topic": "counts"}, "into": {"topic": "copy"}},
    "join": JOIN,
}


@pytest.fixture
async def client(tmp_path):
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        yield client


async def test_only_the_readers_of_an_erased_topic_load_their_state_again(client, monkeypatch):
    loaded, load = set(), StreamRunner._load

    async def record_load(runner, *arguments):
        loaded.add(runner.stream.name)
        await load(runner, *arguments)

    async def catch_up():
        for topic in ("clicks", "counts", "l", "r", "other"):
            await produce_keyed(client, topic, ANN, {"user": ANN, "k": 1, "at": 0})
        for name, body in QUERIES.items():
            await put(client, name, body)
            await until_read(client, name)

    monkeypatch.setattr(StreamRunner, "_load", record_load)
    await catch_up()
    for erasure, readers in (
        ({"keys": [ANN], "topics": ["other"]}, set()),
        ({"stored": [{"namespace": "app", "key": ANN}]}, set()),
        ({"keys": [ANN], "topics": ["copy", "counts", "clicks"]}, {"first", "second"}),
        ({"keys": [ANN], "topics": ["clicks"]}, {"first", "second"}),
        ({"keys": [ANN], "topics": ["r"]}, {"join"}),
    ):
        loaded.clear()
        await erased(client, (await client.post("/broker/erase", erasure))["id"])
        await catch_up()
        assert loaded == readers


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("step", ["first", "later", "erasing"])
async def test_a_step_that_was_computed_before_an_erasure_is_not_proposed(client, monkeypatch, step, is_applied):
    broker, computed, proceed = client.node.broker, trio.Event(), trio.Event()
    owner, name = (StateEraser, "_step") if step == "erasing" else (RowCheck, "check_rows")
    original = getattr(owner, name)

    async def delayed(*arguments):
        computed.set()
        await proceed.wait()
        await original(*arguments)

    await produce_keyed(client, "clicks", ANN, {"user": ANN, "at": 0})
    if step != "first":
        await put(client, "s", DECLARED_COUNT)
        await until_read(client, "s")
    monkeypatch.setattr(owner, name, delayed)
    await put(client, "s", DECLARED_COUNT)
    if step == "erasing":
        await erase(client, "clicks")
    await produce_keyed(client, "clicks", ANN, {"user": ANN, "at": 1})
    await until(computed.is_set)
    status = await client.get("/streams/s")
    assert ("removing erased keys" in str(status["waits_for"])) == (step == "erasing")

    monkeypatch.setattr(StreamSupervisor, "_reconcile", lambda *_: None)  # the task must notice the erasure by itself
    salt = b"s" * 16
    command = Erase((broker.topic("clicks").topic_id,), salt, (digest_of(salt, ANN.encode()),), True, 0)
    with monkeypatch.context() as held:
        if is_applied:
            await broker.proposer.execute(command)
        else:
            held.setattr(broker.proposals, "take_block", lambda: None)
            broker.proposer.propose(command)
        proceed.set()
        await trio.testing.wait_all_tasks_blocked()
    await produce_keyed(client, "other", "bob", {})  # follows any step in the log
    assert (await client.get("/streams/s"))["steps"] == status["steps"]
