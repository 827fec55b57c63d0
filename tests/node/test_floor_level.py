"""Whatever a node writes first on a log below the floor, the same entry raises the level ahead of it."""

import pytest

from ayder.model.levels import FLOOR_LEVEL
from tests.support.in_process import BELOW_LEVEL_3, running

FIRST_WRITES = {
    "record": ("POST", "/broker/topics/t/produce?idempotency_key=a", b"value"),
    "topic": ("POST", "/broker/topics", {"name": "t", "priorities": 2}),
    "transaction": ("POST", "/broker/transaction", {"operations": [{"put": {"namespace": "n", "key": "k", "value": "v"}}]}),
}


@pytest.mark.parametrize("write", FIRST_WRITES)
async def test_the_first_write_raises_the_level_even_with_manual(write):
    async with running(**BELOW_LEVEL_3) as client:
        state = client.node.broker.state
        assert state.level == 0
        await client.call(*FIRST_WRITES[write], ok=200)
        assert state.level == FLOOR_LEVEL
        assert state.catalogue.key_limits.policy
