"""Nodes with a past: an hour of traffic for the charts, and a web shop's data from the last six hours."""

from __future__ import annotations

import contextlib
import json
import random
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.in_process import scoped_tokens
from tests.support.server import Server
from tests.system.console.helpers import Node

HOURS = 6
_MAIN = "\nimport sys\nfrom ayder.__main__ import main\nsys.exit(main(sys.argv[1:]))"
_CLOCK_SET_BACK = f"""
from ayder.runtime import clocks
wall_clock_ms = clocks.wall_clock_ms
clocks.wall_clock_ms = lambda: wall_clock_ms() - {HOURS} * 3600 * 1000
"""
_LONG_AFTER_BOOT = f"""
from ayder.runtime import clocks
boot_clock_ns = clocks.boot_clock_ns
clocks.boot_clock_ns = lambda: boot_clock_ns() + {HOURS} * 3600 * 10**9
"""
_FULL_TRAFFIC_HISTORY = """
import math, random
from ayder.node.monitoring.traffic_history import INTERVAL_S, MAX_INTERVALS, IntervalStats, TrafficHistory
observe, noise = TrafficHistory.observe, random.Random(1).uniform
def observe_after_an_hour(self, now_s, totals):
    for age in range(MAX_INTERVALS if self._last is None else 0, 0, -1):
        rate = float(round(400 + 150 * math.sin(age / 40) + noise(0, 60)))  # whole numbers are sent as 400.0
        latencies = noise(1, 1.3), noise(3, 6), noise(0.4, 0.5), noise(1, 2)
        stats = IntervalStats(rate, 2 * rate, 90 * rate, 180 * rate, rate / 2, 0.0, 0.0, *latencies, totals.log_bytes)
        self._intervals.append((now_s - (age - 1) * INTERVAL_S, stats))
    observe(self, now_s, totals)
TrafficHistory.observe = observe_after_an_hour
"""
PAYMENT = {"type": "record", "name": "Payment", "fields": [
    {"name": "order", "type": "long"},
    {"name": "customer", "type": "string"},
    {"name": "amount", "type": {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}},
    {"name": "paid_at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
    {"name": "voucher", "type": ["null", "string"], "default": None},
]}  # fmt: skip
_CUSTOMERS = ("Zoë Müller", "Ada Okafor", "Kenji Sato", "Inés García", "Tom Becker", "Priya Nair")
_PRICES = {"espresso beans": 14.5, "mug": 8.5, "grinder": 64.95, "filter papers": 3.2, "kettle": 49.0}
VIEWS = {
    "overview": "× payload", "topics": "payments", "topics/orders": "50 records", "topics/orders/groups": "6 h",
    "topics/orders/partitions": "142", "topics/payments": "Zoë Müller",
    "groups": "6 h", "groups/analytics": "Lost to retention\n42",
    "queues": "mailer", "queues/emails/mailer?state=dead": "mailbox", "queues/emails/mailer": "timed out",
    "schedules": "Europe/Berlin",
    "query?q=orders+group+by+item+select+sum(total)+as+revenue": "5 rows from",
}  # fmt: skip
"""The console's views of the shop, each with a text that shows that it has loaded."""
ADMIN_VIEWS = {
    "webhooks": "No outbound webhooks",
    "streams": "running",
    "keys/flags": "free-shipping",
    "schemas/payment": "paid_at",
    "streams/revenue": "Definition",
    "cluster": "standalone",
}


def _start(server: Server, folder: Path, patch: str) -> Node:
    settings = folder / "tokens.toml"
    settings.write_text(
        scoped_tokens(
            reader="consume:public",
            viewer="read:*",
            observer="read:shop.*,kv:shop.*",
            sender="produce:shop.*",
            team="admin:team-*",
        )
    )
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("AYDER_CONFIG", str(settings))
        return Node(server.start(command=[sys.executable, "-c", patch + _MAIN]))


@contextlib.contextmanager
def node_with_history(folder: Path) -> Iterator[Server]:
    """Run an empty node whose traffic history is full."""
    with Server(folder) as server:
        _start(server, folder, _FULL_TRAFFIC_HISTORY)
        yield server


@contextlib.contextmanager
def shop_node(folder: Path) -> Iterator[Server]:
    """Run a node whose first orders were stored six hours ago, and which has jobs in every state."""
    with Server(folder, raft__node_id="node1", storage__segment_blocks=1000) as server:
        node = _start(server, folder, _CLOCK_SET_BACK)
        node.call("POST", "/broker/topics", {"name": "orders", "partitions": 4})
        _add_orders(node, range(3000), hours_ago=HOURS)
        for group in ("billing", "analytics"):
            commits = [{"topic": "orders", "group": group, "partition": number, "offset": 99} for number in range(4)]
            node.call("POST", "/broker/commit", commits)
        assert server.terminate() == 0
        node = _start(server, folder, _LONG_AFTER_BOOT + _FULL_TRAFFIC_HISTORY)
        _add_orders(node, range(3000, 4800), hours_ago=0)
        node.call("POST", "/broker/groups/billing/reset", {"topic": "orders", "to": "latest"})
        node.call("POST", "/broker/delete-before", {"topic": "orders", "partition": 0, "before_offset": 142})
        _add_payments(node)
        add_jobs(node, "emails")
        _add_the_rest(node)
        node.call("POST", "/admin/compact", {})
        yield server


def _add_orders(node: Node, numbers: range, *, hours_ago: int) -> None:
    choose, records = random.Random(numbers.start), []
    last_ms = int(time.time() - hours_ago * 3600) * 1000
    for number in numbers:
        item, quantity, customer = choose.choice(list(_PRICES)), choose.randint(1, 3), choose.randrange(600)
        name, total = _CUSTOMERS[customer % len(_CUSTOMERS)], round(_PRICES[item] * quantity, 2)
        order = {"id": 10_000 + number, "customer": name, "item": item, "quantity": quantity, "total": total}
        at_ms = last_ms - (numbers.stop - number) * 11_000 + choose.randrange(9000)
        value = json.dumps(order, separators=(",", ":"))
        records.append({"value": value, "key": f"customer-{customer}", "timestamp_ms": at_ms, "headers": {"source": "checkout"}})
    node.produce("orders", *records)


def _add_payments(node: Node) -> None:
    node.call("PUT", "/schemas/payment", {"type": "avro", "schema": json.dumps(PAYMENT)})
    node.call(
        "POST", "/broker/topics", {"name": "payments", "partitions": 2, "schema": {"name": "payment", "encoding": "binary"}}
    )
    for number, customer in enumerate(_CUSTOMERS):
        payment = {"order": 14_000 + number, "customer": customer, "amount": 14.5 + number, "paid_at": "2026-03-01T09:30:00Z"}
        encoded = node.call("POST", "/broker/topics/payments/encode", payment)["value_b64"]
        node.produce("payments", {"value_b64": encoded, "key": f"customer-{number}"})


def add_jobs(node: Node, topic: str) -> str:
    """Create a queue whose jobs 0 and 1 are dead, 2 retrying, 3 leased, 4 and 5 waiting, and 6 delayed. Return its path."""
    queue = f"/broker/queue/{topic}/mailer"
    node.call("POST", "/broker/topics", {"name": topic, "partitions": 1})
    mails = [{"json": {"to": f"customer-{n}@example.com", "template": "receipt"}, "key": f"order-{n}"} for n in range(7)]
    node.produce(topic, *mails[:6])
    node.call(
        "POST",
        f"/broker/topics/{topic}/produce?deliver_after_ms=7200000",
        {"to": "customer-6@example.com", "template": "reminder"},
    )
    node.call("PUT", queue, {"max_attempts": 3, "dead_letter": f"{topic}.dead", "backoff_ms": [3_600_000]})
    leased = node.call("POST", f"{queue}/receive?limit=4&lease_ms=3600000&worker=mailer-1", b"")["messages"]
    receipts = [job["receipt"] for job in leased]
    node.call("POST", f"{queue}/dead-letter", {"receipts": receipts[:2], "reason": "550 <b>mailbox</b> unavailable"})
    node.call("POST", f"{queue}/nack", {"receipts": receipts[2:3], "reason": "smtp.example.com timed out after 30 s"})
    return queue


def _add_the_rest(node: Node) -> None:
    report = {"topic": "reports", "json": {"report": "sales"}, "cron": "0 6 * * mon-fri", "time_zone": "Europe/Berlin"}
    node.call("PUT", "/schedules/daily-report", report)
    node.call("PUT", "/schedules/expire-carts", {"topic": "housekeeping", "value": "carts", "every_ms": 300_000})
    node.call("PUT", "/kv/flags/free-shipping", b'{"enabled":true,"above":49.0}')
    aggregate = {"group_by": ["item"], "measures": [{"op": "sum", "field": "total", "as": "revenue"}]}
    revenue = {"source": {"topic": "orders", "partitions": "all"}, "aggregate": aggregate, "into": {"kv": "revenue"}}
    node.call("PUT", "/streams/revenue", revenue)
