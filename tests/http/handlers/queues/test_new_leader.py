"""A new leader builds its view of a queue only after it has applied what the previous leader proposed."""

import pytest

from ayder.broker.queues.leasing.leased_batch import ReceiveOptions
from ayder.model.errors import AyderError
from tests.http.handlers.queues.queue_requests import QUEUE, keyed, put, receipts, receive, values
from tests.support.in_process import running


async def test_a_job_that_the_previous_leader_parked_is_delivered_after_its_predecessor():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, order="key")
        await keyed(client, ("ann", "first"))
        held = await receive(client)
        await keyed(client, ("ann", "second"))
        node, options = client.node, ReceiveOptions(limit=1, max_bytes=1000, lease_ms=1000)
        (queue,) = node.broker.state.queues.by_id.values()
        topic = node.broker.state.catalogue.by_id[queue.topic_id]

        assert node.queues.receive_nowait(queue, topic, options) is None  # it has proposed to park the second job
        node.queues.leadership_changed()
        node.driver.ready = False
        with pytest.raises(AyderError):
            node.queues.receive_nowait(queue, topic, options)
        assert not node.queues.dispatcher(queue, topic)._views.shared
        node.driver.ready = True

        await client.post(f"{QUEUE}/ack", receipts(held))
        assert values(await receive(client)) == ["second"]
