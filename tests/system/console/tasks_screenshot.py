"""Takes the manual's screenshot of the view of tasks: ``python -m tests.system.console.tasks_screenshot FILE``.

A real worker runs every job. Only the clock by which it records them is changed, so that a day passes in a minute or two.
"""

from __future__ import annotations

import logging
import math
import random
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from unittest import mock

from ayder.client import Client
from ayder.client.tasks import worker
from ayder.client.tasks.statistics import Recorder, read_statistics
from tests.support.server import Server
from tests.support.waiting import wait_for
from tests.system.console import shop_tasks
from tests.system.console.chromium import Browser
from tests.system.console.helpers import Node, go, sign_in
from tests.system.console.shop_tasks import tasks

FAILING_HOURS = 4
PAYABLE_ORDER = 2


def run_hour(hours_ago: int) -> None:
    orders = round(14 + 8 * math.sin(hours_ago / 3.8)) + random.Random(hours_ago).randrange(4)
    for order in range(orders):
        shop_tasks.charge.enqueue(order if hours_ago <= FAILING_HOURS else PAYABLE_ORDER)
        shop_tasks.send_receipt.enqueue(order)
    if hours_ago % 6 == 0:
        shop_tasks.render_invoice.enqueue(PAYABLE_ORDER)
    for task in ("shop.sync_stock", "shop.expire_carts"):
        tasks.client.api("POST", f"/schedules/shop.periodic.{task}/run")
    options = worker.WorkerOptions(concurrency=8, processes=False, drain=True)
    with mock.patch.object(worker, "Recorder", partial(Recorder, clock=lambda: time.time() - hours_ago * 3600)):
        worker.run_worker(lambda: tasks.store, ["default"], options, signals=False)


def take_screenshot(node: Node, profile: Path, target: Path) -> None:
    with Browser(profile) as chromium, chromium.visitor() as browser:
        browser.send("Emulation.setDeviceMetricsOverride", width=1280, height=1080, deviceScaleFactor=1, mobile=False)
        sign_in(browser, node)
        go(browser, "#/tasks")
        browser.see("Unknown task")
        browser.screenshot(target)


def is_recorded() -> bool:
    return read_statistics(tasks.store).tasks["shop.render_invoice"].last_success_ms > (time.time() - 3600) * 1000


def main(target: Path) -> None:
    logging.disable()
    with tempfile.TemporaryDirectory() as folder, Server(Path(folder), raft__node_id="node1") as server:
        tasks.client = Client(server.start(), token="dev")
        tasks.deploy()
        for hours_ago in range(24, 0, -1):
            run_hour(hours_ago)
        shop_tasks.plant_problems()
        with shop_tasks.default_worker(server.url):
            wait_for(is_recorded, lambda: "the worker has not recorded the jobs", interval=1)
            take_screenshot(Node(server.url), Path(folder) / "profile", target)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
