"""A fatal error stops the node even while a task waits for a write in a scope that is shielded from cancellation."""

from contextlib import suppress

import pytest

from ayder.broker.state.machine import StateMachine
from ayder.model.errors import AyderError
from tests.support.in_process import running


async def test_the_node_stops(monkeypatch, virtual_time):
    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        async with running() as client:
            await client.produce("t", b"v")
            topic = client.node.broker.topic("t")
            queue = await client.node.queues.open(topic, "g")
            monkeypatch.setattr(StateMachine, "apply", lambda *_: 1 / 0)
            with suppress(AyderError):
                await client.node.queues.set_paused(queue, topic, is_paused=True)
