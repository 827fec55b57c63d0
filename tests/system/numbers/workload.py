"""A small workload whose every count is known. It is sent through a follower, which forwards it."""

from __future__ import annotations

import contextlib
import http.server
import json
import threading

from ayder.client import Client
from tests.http.webhooks.hooks import signed
from tests.support.sqs import signed_headers
from tests.support.waiting import wait_for
from tests.system.console.helpers import Node
from tests.system.console.shop import add_jobs


@contextlib.contextmanager
def webhook_receiver():
    """Yield a loopback URL that accepts every request."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_arguments):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def run(url, raw):
    """Send the workload to the node at ``url``. ``raw`` is a ``Blocking`` client for the same node."""
    node = Node(url)
    for name in ("orders", "events", "reports", "trimmed", "emails.dead"):
        node.call("POST", "/broker/topics", {"name": name, "partitions": 1})
    _records(node, raw)
    queue = add_jobs(node, "emails")
    node.call("POST", f"{queue}/discard", {"jobs": [{"partition": 0, "offset": 0}]})
    node.call("POST", f"{queue}/pause", b"")
    for message_id, signed_body in (("a", b"[1]"), ("b", b"[1]"), ("c", b"[1]"), ("a", b"[1]"), ("d", b"other")):
        raw.request("POST", "/hooks/shop", b"[1]", signed(message_id, signed_body))
    node.call("PUT", "/schedules/report", {"topic": "reports", "value": "x", "every_ms": 100})
    wait_for(lambda: raw.get("/schedules/report")["occurrences"])
    node.call("POST", "/schedules/report/pause", b"")
    for fields in ([], [{"name": "n", "type": "long", "default": 0}]):
        schema = json.dumps({"type": "record", "name": "Order", "fields": fields})
        node.call("PUT", "/schemas/order", {"type": "avro", "schema": schema})
    node.call("PUT", "/broker/topics/reports/schema", {"name": "order", "encoding": "binary"})
    assert raw.request("POST", "/broker/topics/reports/produce", b"\xff").status == 422
    aggregate = {"group_by": ["n"], "measures": [{"op": "count", "as": "c"}]}
    source = {"topic": "orders", "partitions": "all"}
    node.call("PUT", "/streams/counts", {"source": source, "aggregate": aggregate, "into": {"kv": "counts"}})  # 5 keys
    with Client(url, token="dev") as client:  # it sends idempotency keys, which the store keeps as internal items
        for number in range(25):
            client.kv("flags").put(f"k{number:02}", "on", ttl=3600 if number < 4 else None)
    node.call("GET", "/kv/flags?watch=1&since=0")
    _sqs(raw)


def _records(node, raw):
    for _ in range(2):  # the second request is a duplicate
        raw.post("/broker/topics/orders/produce-ndjson?idempotency_key=a", b"".join(b'{"n":%d}\n' % (n % 5) for n in range(98)))
    raw.post("/broker/topics/orders/produce", b'{"n":3}')
    raw.post("/broker/transaction", {"operations": [{"produce": {"topic": "orders", "value": '{"n":4}'}}]})
    raw.get("/broker/consume/orders/billing/0?limit=30")
    raw.post("/broker/commit", {"topic": "orders", "group": "billing", "partition": 0, "offset": 29})
    raw.get("/broker/consume/orders/uncommitted/0?limit=5")
    raw.get("/broker/topics/orders/records?from=earliest&limit=7")
    assert raw.request("GET", "/broker/topics/orders/export").status == 200

    raw.post("/broker/topics/trimmed/produce-ndjson", b"1\n" * 10)
    raw.post("/broker/commit", {"topic": "trimmed", "group": "billing", "partition": 0, "offset": 1})
    (job,) = raw.post("/broker/queue/trimmed/idle/receive?limit=1", b"")["messages"]
    raw.post("/broker/queue/trimmed/idle/ack", {"receipts": [job["receipt"]]})
    raw.post("/broker/delete-before", {"topic": "trimmed", "partition": 0, "before_offset": 6})

    raw.post("/broker/topics", {"name": "ticks", "partitions": 1, "storage": "rocket"})
    raw.post("/broker/topics/ticks/produce-ndjson", b"1\n" * 11)
    raw.post("/broker/topics/ticks/produce", b"1")
    raw.get("/broker/topics/ticks/0/records?from=earliest")


def _sqs(raw):
    def call(operation, **fields):
        body = json.dumps(fields).encode()
        reply = raw.request("POST", "/", body, signed_headers(operation, body))
        assert reply.status == 200, reply
        return reply.json

    url = call("CreateQueue", QueueName="tasks")["QueueUrl"]
    call("SendMessage", QueueUrl=url, MessageBody="task")
    (message,) = call("ReceiveMessage", QueueUrl=url)["Messages"]
    call("DeleteMessage", QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])


@contextlib.contextmanager
def subscribers(url, raw):
    """Hold open an event stream of the orders, one of KV changes, and a watch of the Python client."""
    with raw.open() as records, raw.open() as changes, Client(url, token="dev") as client:
        for connection, path in ((records, b"/broker/topics/orders/records?from=earliest"), (changes, b"/kv/flags?watch=1")):
            connection.sendall(
                b"GET %b HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer dev\r\nAccept: text/event-stream\r\n\r\n" % path
            )
        threading.Thread(target=list, args=(client.kv("flags").watch(),), daemon=True).start()
        yield
