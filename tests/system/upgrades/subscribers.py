"""Keeps a release's consumers, workers and pipeline (``services.py``) busy while the nodes are replaced, and checks their output.

Their input comes from concurrent calls of this checkout, with headers, which only some of the leaders pipeline and coalesce.
"""

import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import trio

from ayder.client import AsyncClient
from tests.support.releases import ROOT
from tests.support.waiting import wait_for
from tests.system.javascript.programs import installed
from tests.system.upgrades.rolling import client_of, urls_of

AT_LEAST_ONCE = ("python-consumer", "python-worker", "javascript-consumer", "javascript-worker")
EXACTLY_ONCE = ("events", "pipeline", "query")
TOPICS = (*EXACTLY_ONCE, *AT_LEAST_ONCE)
BURST = 8
POLL_S = 0.1


class Subscribers:
    def __init__(self, client, processes):
        self._client = client
        self._processes = processes
        self._sent = 0
        self.stop = threading.Event()
        self.sender = None

    async def send_bursts(self, urls, pause_s):
        async def send(number):
            await client.topic("events").send({"n": number}, key=str(number), headers={"type": "event"})

        async with AsyncClient(urls, token="dev", timeout=60) as client:
            while not self.stop.is_set():
                async with trio.open_nursery() as nursery:
                    for number in range(self._sent, self._sent + BURST):
                        nursery.start_soon(send, number)
                self._sent += BURST
                await trio.sleep(pause_s)

    def wait_for_progress(self):
        self._wait_for_counts({topic: self._count(topic) + 1 for topic in TOPICS})

    def check(self):
        """Stop the input, and assert that every service has copied all of it."""
        self.stop.set()
        self.sender.result()
        expected = list(range(self._sent))
        self._wait_for_counts(dict.fromkeys(TOPICS, self._sent))
        for topic in AT_LEAST_ONCE:
            wait_for(lambda topic=topic: set(self._numbers(topic)) == set(expected), f"{topic} lacks records", interval=POLL_S)
        for topic in EXACTLY_ONCE:
            assert sorted(self._numbers(topic)) == expected, topic

    def _wait_for_counts(self, counts):
        for topic, count in counts.items():
            wait_for(lambda topic=topic, count=count: self._count(topic) >= count, f"{topic} has stopped", interval=POLL_S)

    def _count(self, topic):
        assert [process.args for process in self._processes if process.poll() is not None] == []
        if self.sender.done():
            self.sender.result()
        return sum(one["high_watermark"] for one in self._client.api("GET", f"/broker/topics/{topic}").json()["partitions"])

    def _numbers(self, topic):
        return [json.loads(record.value)["n"] for record in self._client.topic(topic).read()]


@contextmanager
def subscribers_of(cluster, sources, pause_s):
    """Run the services once for each directory in ``sources``. Those of different releases share their groups."""
    urls = urls_of(cluster)
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    commands = (
        [sys.executable, "-m", "tests.system.upgrades.services"],
        [installed("node"), Path(__file__).with_name("services.mjs")],
    )
    with ExitStack() as stack:
        client = stack.enter_context(client_of(cluster))
        for topic in TOPICS:
            client.api("POST", "/broker/topics", {"name": topic, "partitions": 3 if topic == "events" else 1}, repeatable=True)
        client.api("PUT", "/streams/query", {"source": {"topic": "events"}, "into": {"topic": "query"}}, repeatable=True)

        processes = []
        for source in sources:
            for command in commands:
                processes.append(stack.enter_context(subprocess.Popen([*command, ",".join(urls)], cwd=source, env=environment)))
                stack.callback(processes[-1].kill)

        subscribers = Subscribers(client, processes)
        subscribers.sender = stack.enter_context(ThreadPoolExecutor(1)).submit(trio.run, subscribers.send_bursts, urls, pause_s)
        stack.callback(subscribers.stop.set)
        subscribers.wait_for_progress()
        yield subscribers
