"""A shop's tasks, with five planted problems.

``charge`` fails, ``render_invoice`` is slow, the periodic ``sync_stock`` always fails, the queue ``exports`` has no worker, and
no worker knows ``send_survey``.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from ayder.client.tasks import Tasks

tasks = Tasks("shop")


class CardDeclined(Exception):
    pass


@tasks.task(name="shop.charge", max_attempts=2, backoff=[0])
def charge(order: int) -> dict[str, int]:
    time.sleep(0.05)
    if order % 10 == 0:
        raise CardDeclined("insufficient funds")
    if order % 5 == 1:
        raise ConnectionError("the payment gateway did not respond")
    return {"receipt": 2**63 + order}


@tasks.task(name="shop.send_receipt")
def send_receipt(order: int) -> None:
    tasks.set_progress({"sent": order})


@tasks.task(name="shop.render_invoice")
def render_invoice(order: int) -> None:
    time.sleep(6)  # longer than a busy machine can make any other task


@tasks.task(name="shop.sync_stock", every=3600, max_attempts=1)
def sync_stock() -> None:
    raise KeyError("warehouse")


@tasks.task(name="shop.expire_carts", every=3600)
def expire_carts() -> None:
    pass


@tasks.task(name="shop.export_orders", queue="exports")
def export_orders() -> None:
    pass


@tasks.workflow(name="shop.checkout")
def checkout(order: int) -> None:
    send_receipt.enqueue(order).get()
    steps = [charge.enqueue(order), export_orders.enqueue()]
    for step in steps:
        step.get()


def plant_problems() -> None:
    tasks.deploy()
    for order in range(1, 11):
        charge.enqueue(order)
        send_receipt.enqueue(order)
    render_invoice.enqueue(1)
    export_orders.enqueue()
    tasks.client.topic("shop.default").send({"task": "shop.send_survey"}, priority=0)
    for task in ("shop.sync_stock", "shop.expire_carts"):
        tasks.client.api("POST", f"/schedules/shop.periodic.{task}/run")


@contextlib.contextmanager
def default_worker(url: str) -> Iterator[None]:
    command = [sys.executable, "-m", "ayder.client.tasks", "worker", "shop_tasks:tasks", "--queue", "default", "--threads"]
    environment = os.environ | {"AYDER_URL": url, "AYDER_TOKEN": "dev"}
    with subprocess.Popen(command, cwd=Path(__file__).parent, env=environment) as worker:
        try:
            yield
        finally:
            worker.kill()
