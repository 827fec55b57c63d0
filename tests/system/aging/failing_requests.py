"""Requests that a node rejects. Every run sends them in each phase, and the other checks show that they change nothing."""

from tests.support.garbage import LARGE_BYTES, no_large_garbage

REQUESTS = [
    ("POST", "/broker/topics/ledger/produce?partition=99", 404),
    ("POST", "/broker/topics/ledger/produce-ndjson?format=records", 400),
    ("POST", "/broker/queue/probe/probe/ack", 400),
    ("PUT", "/kv/app/never?cas=7", 409),
    ("PUT", "/schemas/never", 400),
]


async def send_failing_requests(app):
    await app.nodes.settle()
    with no_large_garbage():
        for method, target, status in REQUESTS:
            response = await app.request(method, target, b"x" * LARGE_BYTES)
            assert response.status == status, (target, response)
