"""A filter that would select every dead letter by mistake changes nothing."""

import pytest

from tests.http.handlers.queues.queue_requests import QUEUE, create, finish_all
from tests.support.in_process import running

MISSPELT = {"field": "reasn", "op": "prefix", "value": "keep"}


@pytest.mark.parametrize("action", ["discard", "redrive"])
@pytest.mark.parametrize(
    "condition",
    [{"not": MISSPELT}, [{"any": [{"not": MISSPELT}]}], {"all": []}, {"field": "key", "op": "ne", "value_field": "user"}],
)
async def test_an_unknown_field_or_an_empty_list_is_rejected(action, condition):
    async with running() as client:
        await create(client)
        await client.produce("t", b"a", b"b")
        await client.call("PUT", QUEUE, {"max_attempts": 1, "dead_letter": "dead"}, ok=200)
        await finish_all(client, "nack", QUEUE, limit=10)
        await client.call("POST", f"{QUEUE}/{action}", {"filter": condition}, ok=400)
        assert len((await client.get(f"{QUEUE}/jobs?state=dead"))["jobs"]) == 2
