"""No cache or fast path lets a request skip the checks of ``test_unrecognised_input.py``."""

import pytest

from ayder.http.connection import head_templates
from tests.http.coalescing.conversation import Conversation
from tests.http.frontends.nodes import exchange, produce, request, running, warm_up
from tests.support import http2

pytestmark = pytest.mark.slow

IF_MATCH = 'If-Match: "999"'
MISTAKES = (
    produce(b"1", "?partition=0&dry_run=1"),
    produce(b"1", "?partition=0&partition=1"),
    produce(b"1", "?key=a&key=b"),
    produce(b"1", "?idempotency_key=a&idempotency_key=b"),
    produce(b"1", "?partition=0&forward=yes"),
    produce(b"1", "?partition=0&tombstone=1"),
    produce(b"1", "?partition=0&priority=1"),
    produce(b"1", "?partition=0", IF_MATCH),
    produce(b"1", "?partition=0", "Ayder-Tombstone: yes"),
    produce(b"1", "?partition=0&format=typed", endpoint="produce-ndjson"),
    produce(b"1", "?partition=0&deliver_after_ms=5", endpoint="produce-ndjson"),
    produce(b"1", "?key=a", "Ayder-Tombstone: 1", endpoint="produce-ndjson"),
)


@pytest.fixture(autouse=True)
def compile_templates_at_once(monkeypatch):
    monkeypatch.setattr(head_templates, "COMPILATIONS_PER_TICK", 100)


@pytest.mark.all_cases
async def test_a_condition_is_rejected_although_its_headers_and_its_path_have_each_passed_before():
    async with running(0) as node, await node.connect() as stream:
        await warm_up(stream)
        for _ in range(4):
            assert (await exchange(stream, request("POST", "/kv/a/b", b"1", IF_MATCH)))[0].status == 409
        assert (await exchange(stream, produce(b"1", "?partition=0", IF_MATCH)))[0].status == 400


async def test_a_frontend_stores_none_of_the_mistakes():
    async with running(1) as node, await node.connect() as stream:
        await warm_up(stream)
        await warm_up(stream, endpoint="produce-ndjson")
        before = node.client.node.broker.applied_index
        for mistake in MISTAKES:
            for _ in range(4):
                assert (await exchange(stream, mistake))[0].status == 400, mistake
        assert node.client.node.broker.applied_index == before


@pytest.mark.parametrize("accelerator", [False, True])
async def test_the_coalescer_stores_none_of_the_mistakes(accelerator):
    async with running(0, http__accelerator=accelerator) as node, Conversation(node.client, node.port, 0) as talk:
        for mistake in MISTAKES:
            assert await talk.turns(6, produce()) == {200}
            before = node.client.node.broker.applied_index
            assert await talk.turns(2, mistake) == {400}, mistake
            assert node.client.node.broker.applied_index == before
        assert node.server.state.coalesced_produces > 0


async def test_http2_stores_none_of_the_mistakes():
    async with running(0) as node, http2.connected(await node.connect()) as client:
        assert (await client.response(client.translate(produce()))).status == 200
        before = node.client.node.broker.applied_index
        for mistake in MISTAKES * 3:
            assert (await client.response(client.translate(mistake))).status == 400, mistake
        assert node.client.node.broker.applied_index == before
