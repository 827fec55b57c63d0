"""Workers and consumers whose handlers produce come through an outage and a full disk, in both languages."""

import os
import subprocess
import time
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import pytest

from ayder.client import AyderError, Client
from tests.support.small_disks import mounted
from tests.support.soak import in_soak
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.output.application import PARTITIONS, Application
from tests.system.output.plans import flush, producer, send

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

NODES = {"storage__segment_bytes": 1 << 20, "storage__reserve_bytes": 4 << 20, "logging__level": "info"}
INPUTS = 12
"""For each runner and fault."""


class Scale(NamedTuple):
    fault_s: float
    timeout_s: float | None
    retries: dict
    worker_options: dict


DEFAULTS = Scale(120, None, {}, {})
SHORTENED = Scale(3, 1, {"max_attempts": 100, "backoff": [0.5]}, {"lease": 6})


def plan_for(backend, scale):
    runners = {
        "worker": {"kind": "run", "options": {"concurrency": 4, **scale.worker_options}, "retries": scale.retries},
        "retrying": {"kind": "consume", "options": {}, "retries": scale.retries},
        "flushing": {"kind": "consume", "options": {}, "retries": scale.retries},
        "supervised": {"kind": "consume", "options": {}, "retries": None},
    }
    timeouts = {"timeout": scale.timeout_s, "proxied_timeout": None}
    return {"backend": backend, "producers": {"shared": producer()}, "runners": runners, **timeouts}


def wave_for(application, fault):
    """Return inputs whose handlers produce once the fault has begun.

    One consumer flushes after each record, so that the ledger shows when a request has run out of time.
    """
    script = [{"do": "wait", "name": fault}, send("shared"), {"do": "sleep", "seconds": 0.05}, send("shared")]
    scripts = dict.fromkeys(application.plan["runners"], script) | {"flushing": [*script, flush("shared")]}
    return [
        {"runner": runner, "partition": number % PARTITIONS, "scripts": [steps]}
        for runner, steps in scripts.items()
        for number in range(INPUTS)
    ]


@contextmanager
def no_majority(cluster):
    leader = cluster.wait_leader()
    victims = [leader, next(name for name in cluster.names if name != leader)]
    cluster.kill(*victims)
    yield
    cluster.start(*victims)


@contextmanager
def full_disks(cluster):
    def is_rejected():
        try:
            client.topic("filler").send(os.urandom(20_000))
        except AyderError as error:
            return error.code == "storage_full"
        return False

    files = [node.data.parent / "other" for node in cluster.nodes.values()]
    with Client(urls_of(cluster), token="dev", timeout=1) as client:
        for file in files:
            subprocess.run(["dd", "if=/dev/zero", f"of={file}", "bs=4096"], capture_output=True, check=False)
        wait_for(is_rejected, interval=0)
    yield
    for file in files:
        file.unlink()


def urls_of(cluster):
    return [cluster.advertised_url(name) for name in cluster.names]


def come_through(fault, cluster, applications, seconds):
    def logs():
        return "\n".join(application.log() for application in applications)

    def is_waiting(application):
        running = [call.inputs[0] for call in application.ledger().calls if not call.outcome]
        return {name.partition("/")[0] for name in running} == application.plan["runners"].keys()

    def count_errors(application):
        return len(application.ledger().events["error"])

    for application in applications:
        application.publish(wave_for(application, fault.__name__))
    wait_for(lambda: all(map(is_waiting, applications)), logs, interval=0.2)

    with fault(cluster):
        errors = {application: count_errors(application) for application in applications}
        for application in applications:
            (application.directory / fault.__name__).touch()
        time.sleep(seconds)
        wait_for(lambda: all(count_errors(one) > before for one, before in errors.items()), logs, interval=0.2)

    wait_for(lambda: all(application.is_idle() for application in applications), logs, 2 * HANG_S, interval=0.5)


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("scale", [pytest.param(SHORTENED, id="short"), in_soak(DEFAULTS, id="two-minutes")])
def test_every_output_is_stored_after_an_outage_and_a_full_disk(tmp_path, scale):
    disks = {name: tmp_path / "disks" / name for name in ("n1", "n2", "n3")}
    with mounted(disks.values(), "48m"), Cluster(tmp_path, **NODES) as cluster, ExitStack() as on_exit:
        for name, disk in disks.items():
            cluster.nodes[name].data = disk / "data"
        cluster.start()
        applications = [
            on_exit.enter_context(Application(plan_for(backend, scale), tmp_path / backend, backend, urls_of(cluster)))
            for backend in ("blocking", "javascript")
        ]
        applications[0].client.topic("filler").create(1)

        for fault in (no_majority, full_disks):
            come_through(fault, cluster, applications, scale.fault_s)

        for application in applications:
            application.stop()
            checker = application.checker()
            assert application.dead_letters() == {}
            assert checker.outcome.finished == application.inputs.keys()
            assert list(checker.lost_output()) == []
            assert list(checker.gaps()) == []
            assert [event for event in checker.ledger.events["exit"] if event["runner"] != "supervised"] == []
