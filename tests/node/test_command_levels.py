"""Each command that needs a feature level is provoked on a node at level 0, under the check in ``support/feature_levels.py``.

Other tests would rarely notice a proposer that forgets the level, because a new node starts at the newest one.
"""

import pytest

from ayder.model import commands
from ayder.model.queue_ops import LEVEL_OF_KIND, QueueOpKind
from tests.support import feature_levels
from tests.support.in_process import BELOW_LEVEL_3, running
from tests.support.lives import node_on_disk

QUEUE = "/broker/queue/t/g"
PUT = {"put": {"namespace": "n", "key": "k", "value": "v"}}
REQUESTS = {
    "KV_TRANSACTION": ("POST", "/broker/transaction", {"operations": [PUT]}),
    "PutQueue": ("PUT", QUEUE, {}),
    "QUEUE_OPS": ("POST", f"{QUEUE}/receive", b""),
    "GrowTopic": ("PUT", "/broker/topics/t", {"partitions": 9}),
    "Erase": ("POST", "/broker/erase", {"topics": ["t"], "keys": ["k"]}),
    "SetJobRetention": ("POST", "/broker/retention", {"topic": "t", "keep_unfinished": True}),
    "SetQueueLimits": ("PUT", f"{QUEUE}/limits", {"concurrency": 1}),
    "SetQueueFilter": ("PUT", f"{QUEUE}/filter", {"key_prefix": "k"}),
    "CreatePriorityTopic": ("POST", "/broker/topics", {"name": "p", "priorities": 2}),
    "CreateCheckedPriorityTopic": ("POST", "/broker/topics", {"name": "p", "priorities": 2, "schema": {"name": "s"}}),
}
WITHOUT_REQUEST = {
    "Guard": "needs a queue, which has raised the level",
    "ClaimPartitions": "needs a queue",
    "DeleteQueue": "needs a queue",
    "ErasingStep": "follows an erasure, which has raised the level",
    "CorrectClock": "test_clocks.py changes the clock at level 0",
    "SetIdempotencyPolicy": "raises the level itself",
    "KV_FORGET": "the node proposes it by itself, once the level is reached",
    "SetIdempotencyBudget": "the node proposes it by itself, once the level is reached",
    "RECORD_KEYS": "test_shared_runs.py sends concurrent idempotent records below level 3",
}


def tag_of(name):
    command = getattr(commands, name)
    return command if isinstance(command, int) else commands._KINDS[command].tag


def test_every_command_since_the_first_release_has_a_level_and_a_case():
    in_first_release = range(1, 19)
    raising = {tag_of("RaiseLevel"), tag_of("RequireLevel")}
    later = commands.LEVEL_OF_TAG.keys() - {*in_first_release, *raising}
    assert later == {tag for tag, level in commands.LEVEL_OF_TAG.items() if level}
    assert later == set(map(tag_of, REQUESTS | WITHOUT_REQUEST))


@pytest.mark.parametrize("name", REQUESTS)
async def test_a_request_raises_the_level_before_its_command(name, monkeypatch, tmp_path):
    async with node_on_disk(tmp_path, **BELOW_LEVEL_3) as client:
        await client.produce("t", b"v")
        await client.call("PUT", "/schemas/s", {"type": "avro", "schema": '"int"'}, ok=200)
        broker = client.node.broker
        assert broker.state.level == 0

        tags = set()
        proposed = broker.proposals.proposed

        def note_tags(entry):
            tags.update(tag for tag, *_ in commands.decode_block(entry.payload))
            proposed(entry)

        monkeypatch.setattr(broker.proposals, "proposed", note_tags)
        await client.call(*REQUESTS[name], ok=200)
        assert tag_of(name) in tags
        assert not feature_levels.premature


async def test_the_check_notices_a_command_below_its_level():
    async with running(**BELOW_LEVEL_3) as client:
        await client.produce("t", b"v")
        await client.node.broker.proposer.execute(commands.GrowTopic(1, 9))
    assert "GrowTopic" in feature_levels.premature.pop()


def test_every_queue_operation_has_a_level():
    assert set(LEVEL_OF_KIND) == set(QueueOpKind)


async def test_the_check_notices_a_queue_operation_below_its_level(monkeypatch):
    async with running(**BELOW_LEVEL_3) as client:
        await client.produce("t", b"v")
        await client.call("PUT", QUEUE, {}, ok=200)
        monkeypatch.setattr(client.node.levels, "propose", lambda _level: None)
        await client.post(f"{QUEUE}/pause")
    assert "needs feature level 3" in feature_levels.premature.pop()
