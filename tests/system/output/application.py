"""Runs a plan's driver against real nodes: publishes its inputs, starts it again after a kill, and reads the outcome."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from ayder.client import Client, Message
from tests.support.lossy_proxy import LossyProxy
from tests.support.waiting import HANG_S, wait_for
from tests.system.javascript.programs import installed
from tests.system.output.checker import Checker, Outcome, is_consumer
from tests.system.output.ledger import Ledger

HERE = Path(__file__).parent
PARTITIONS = 2
STALL_S = 4
"""Less than any pause that can cost a lease, or the five seconds in which a visitor must answer."""
LAST_WAVE_TRIES = 10
"""On a busy machine, requests through the proxy can time out without an outage."""


class OutageProxy(LossyProxy):
    """Once a driver has created the file ``outage.FAULT``, applies that fault to all requests for ``outage_s``."""

    def __init__(self, node_port, directory, outage_s):
        self._directory = directory
        self._outage_s = outage_s
        self._outage_ends = 0
        super().__init__(node_port)

    def _choose_action(self, request):
        with self._counting:
            for path in self._directory.glob("outage.*"):
                path.unlink()
                self._fault = path.suffix.removeprefix(".")
                self._outage_ends = time.monotonic() + self._outage_s
            return self._fault if time.monotonic() < self._outage_ends else None


class Application:
    """A driver and its topics, whose names start with ``prefix``. Leaving the ``with`` block kills the driver."""

    def __init__(self, plan, directory, prefix, urls, *, proxy_url=None, stall_s=None):
        runners = {name: runner | {"topic": f"{prefix}-{name}"} for name, runner in plan["runners"].items()}
        addresses = {"urls": urls, "proxy": proxy_url or urls, "output": f"{prefix}-output"}
        self.plan = plan | addresses | {"runners": runners, "stall_s": stall_s}
        self.directory = directory
        self.client = Client(urls, token="dev", timeout=HANG_S)
        self.inputs = {}
        """The runner and the receipt of each input, by its name."""
        self._process = None

    def __enter__(self):
        self.directory.mkdir(exist_ok=True)
        (self.directory / "plan.json").write_text(json.dumps(self.plan))
        self.note("wave")
        self.client.topic(self.plan["output"]).create(1)
        for runner in self.plan["runners"].values():
            topic = runner["topic"]
            self.client.topic(topic).create(PARTITIONS)
            self.client.topic(f"{topic}.dead").create(1)
            if is_consumer(runner):
                self.client.group(topic).seek(topic, "earliest")
            else:
                self.client.queue(topic, topic).configure(dead_letter=f"{topic}.dead", **runner["retries"])
        self._start()
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.communicate()
        self.client.close()

    def _start(self):
        is_python = self.plan["backend"] != "javascript"
        command = [sys.executable, HERE / "driver.py"] if is_python else [installed("node"), HERE / "driver.mjs"]
        environment = os.environ | {"PLAN_DIRECTORY": str(self.directory)}
        with (self.directory / "driver.log").open("a") as log:
            self._process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def stop(self):
        self._process.communicate(timeout=HANG_S)
        assert self._process.returncode in (0, -signal.SIGKILL), self.log()

    def log(self):
        return (self.directory / "driver.log").read_text()[-3000:]

    def note(self, event):
        with (self.directory / "ledger").open("a") as ledger:
            ledger.write(json.dumps({"event": event}) + "\n")

    def ledger(self):
        return Ledger(self.directory / "ledger", self.plan["producers"])

    def publish(self, wave):
        """Publish these inputs, and return their names."""
        names = []
        for name, runner in self.plan["runners"].items():
            for partition in range(PARTITIONS):
                own = [one for one in wave if (one["runner"], one["partition"]) == (name, partition)]
                values = [one | {"name": f"{name}/{len(self.inputs) + at}"} for at, one in enumerate(own)]
                if values:
                    (receipt,) = self.client.topic(runner["topic"]).send_batch(map(Message, values), partition=partition)
                    self.inputs |= {one["name"]: (runner, partition, receipt.offset + at) for at, one in enumerate(values)}
                    names += [value["name"] for value in values]
        return names

    def is_idle(self):
        """Return whether every input is finished or dead. Start the driver again if it was killed."""
        if self._process.poll() is not None:
            self.stop()
            assert self._process.returncode == -signal.SIGKILL, self.log()
            self._start()
        return not any(map(self._backlog, self.plan["runners"].values()))

    def _backlog(self, runner):
        topic = runner["topic"]
        if is_consumer(runner):
            return self.client.group(topic).info()["lag"]
        info = self.client.queue(topic, topic).info()
        return info["ready"] + info["in_flight"] + info["delayed"]

    def dead_letters(self):
        """Return the reason of each dead input, by its name."""
        topics = [self.client.topic(f"{runner['topic']}.dead") for runner in self.plan["runners"].values()]
        return {letter.json()["name"]: letter.headers["ayder-dead-reason"] for topic in topics for letter in topic.read()}

    def _unfinished(self, runner):
        """Return the partitions and offsets of the inputs that would be delivered again."""
        topic = runner["topic"]
        if is_consumer(runner):
            return {(record.partition, record.offset) for record in self.client.group(topic).read(topic)}
        if not self._backlog(runner):
            return set()
        places = [(partition, offset) for owner, partition, offset in self.inputs.values() if owner is runner]
        return {place for place in places if self.client.queue(topic, topic).get_job(place).state != "finished"}

    def checker(self):
        """Return a checker for the run so far. The driver must have ended."""
        unfinished = {runner["topic"]: self._unfinished(runner) for runner in self.plan["runners"].values()}
        ended = {name for name, (runner, *place) in self.inputs.items() if tuple(place) not in unfinished[runner["topic"]]}
        dead = set(self.dead_letters())
        stored = {record.text for record in self.client.topic(self.plan["output"]).read()}
        outcome = Outcome({name: runner for name, (runner, *_) in self.inputs.items()}, ended - dead, dead, stored)
        return Checker(self.plan, self.ledger(), outcome)


def run_plan(plan, directory, prefix, server, patience_s=HANG_S):
    """Carry out a drawn plan on this node, and return its violations."""
    with (
        OutageProxy(server.port, directory, 1.5 * plan["proxied_timeout"]) as proxy,
        Application(plan, directory, prefix, [server.url], proxy_url=proxy.url, stall_s=STALL_S) as application,
    ):
        problem = _run_waves(application, patience_s)
        application.stop()
        return application.checker().violations() + ([("no recovery", problem)] if problem else [])


def _run_waves(application, patience_s):
    """Return what has kept the application from recovering, if anything."""

    def run_wave(wave):
        names = application.publish(wave)
        wait_for(application.is_idle, f"the wave of {names[0]} has not ended", patience_s, interval=0.1)
        application.note("wave")
        return names

    try:
        for wave in application.plan["waves"]:
            run_wave(wave)
        for _ in range(LAST_WAVE_TRIES):
            names = run_wave(application.plan["last_wave"])
            if application.dead_letters().keys().isdisjoint(names):
                return None
    except TimeoutError as error:
        return str(error)
    return "inputs without a fault keep dying"
