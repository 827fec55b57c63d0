"""The groups that operations/consumer-problems.md diagnoses."""

import json

from ayder.client import Client
from tests.system.docs.machines import TOKEN, Machines


def with_consumer_problems(machines: Machines) -> None:
    machines.start("node-1")
    client = machines.closing.enter_context(Client(f"http://127.0.0.1:{machines.services['node-1'].port}", token=TOKEN))

    orders = client.topic("orders")
    orders.create(2)
    orders.send("tea", partition=0)
    orders.send_batch(["milk", "a 2 GB invoice", "sugar"], partition=1)
    client.group("billing").commit(*[record for record in orders.read() if record.offset == 0])

    client.topic("old-orders").send("coffee")
    client.group("shipping").seek("old-orders", "earliest")

    for member in ("ann", "bob"):
        path = f"/broker/groups/mailing/members/{member}"
        client.api("PUT", path, body=json.dumps({"topics": "orders"}).encode())
        client.api("DELETE", f"{path}?reason=handler_timeout")
