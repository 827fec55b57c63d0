"""The runbook on processes: at full size with default settings, and across an upgrade."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from ayder.client.tasks import Tasks
from ayder.config.loading import token_hash
from ayder.config.settings import StorageConfig
from tests.cli.conftest import cli  # noqa: F401 - a fixture
from tests.support.releases import ROOT
from tests.support.small_disks import mounted, resize
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.exhaustion.harness import Retrier, Site

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

SIZES = ("segment_bytes", "segment_blocks", "preallocate_bytes", "reserve_bytes")
DEFAULTS = {f"storage__{name}": getattr(StorageConfig(), name) for name in SIZES} | {"logging__level": "info"}
JOBS = 600
TOKENS = {"dev": "*", "cannot-list-members": "consume"}
APPLICATION = """
import time
from ayder.client.tasks import Tasks

tasks = Tasks("shop")

@tasks.task(name="double")
def double(number):
    time.sleep(0.5)
    return 2 * number
"""


def start_worker(site):
    (site.directory / "shop.py").write_text(APPLICATION)
    command = [sys.executable, "-m", "ayder.client.tasks", "worker", "shop:tasks", "--concurrency", "4", "--threads"]
    environment = os.environ | {"AYDER_URL": ",".join(site.urls), "AYDER_TOKEN": "dev", "PYTHONPATH": str(ROOT)}
    with (site.directory / "worker.err").open("w") as log:
        worker = subprocess.Popen(command, cwd=site.directory, env=environment, stderr=log)
    site.on_exit.callback(worker.wait)
    site.on_exit.callback(worker.kill)


def has_caught_up(cluster, name):
    commit_index = cluster.status_of(cluster.wait_leader()).commit_index
    status = cluster.status_of(name)
    return status is not None and status.ready and status.applied_index >= commit_index


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_three_disks_of_1_gb_fill_and_recover_while_clients_run_and_members_restart(tmp_path, cli):  # noqa: F811
    disks = {name: tmp_path / "disks" / name for name in ("n1", "n2", "n3")}
    with mounted(disks.values(), "1g"), Cluster(tmp_path, **DEFAULTS) as cluster, ExitStack() as on_exit:
        for name, disk in disks.items():
            cluster.nodes[name].data = disk / "data"
        site = Site(cluster, tmp_path, cli, on_exit)
        cluster.start()
        client = site.client()
        client.topic("logs").create(1)
        value = os.urandom(500_000)
        for number in range(200):
            client.kv("table").put(str(number), value)
        tasks = Tasks("shop", client=client)
        double = tasks.task(name="double")(lambda number: 2 * number)
        tasks.deploy()
        results = [double.enqueue(number) for number in range(JOBS)]
        start_worker(site)

        logs = site.client(timeout=5).topic("logs")
        with Retrier(lambda number: logs.send(value, key=str(number))) as producer:
            wait_for(lambda: producer.rejections_in_a_row >= 3, seconds=3 * HANG_S)
            for name in cluster.names:
                cluster.stop(name)
                time.sleep(8)  # the absence, during which the others' log cleaners make several passes
                cluster.start(name)
                wait_for(lambda name=name: has_caught_up(cluster, name), interval=0.5)
            print(site.run("ayder queue ls --problems").out.decode(), producer.rejections[-1])

            written = producer.acknowledged
            trimmed_at = time.monotonic()
            assert site.run("ayder topic trim logs --before -10").code == 0
            producer.stop_at = written + 100
            wait_for(lambda: producer.acknowledged >= written + 20, lambda: producer.rejections[-1], seconds=60)
            print(f"after {written} records, writes resumed in {time.monotonic() - trimmed_at:.1f} s")
            wait_for(lambda: producer.acknowledged >= producer.stop_at)

        assert [result.get(timeout=HANG_S) for result in results] == [2 * number for number in range(JOBS)]
        assert all(client.kv("table").get(str(number)).value == value for number in range(200))
        assert {int(record.key) for record in client.topic("logs").read()} >= set(range(written, producer.acknowledged))
        for name in cluster.names:
            wait_for(lambda name=name: has_caught_up(cluster, name), interval=0.5)
        output = "".join(path.read_text() for path in tmp_path.glob("n?/life-*.err"))
        assert "the disk is full" in output
        assert "deleted its log" not in output
        assert "receiving a snapshot" not in output


def test_a_follower_that_stores_nothing_is_not_ready(tmp_path, cli):  # noqa: F811
    disk = tmp_path / "disk"
    tokens = ",".join(f'{{name="{name}",sha256="{token_hash(name)}",scopes=["{scope}"]}}' for name, scope in TOKENS.items())
    with mounted([disk], "8m"), Cluster(tmp_path, auth__tokens=f"[{tokens}]", **DEFAULTS) as cluster, ExitStack() as on_exit:
        cluster.nodes["n3"].data = disk / "data"
        site = Site(cluster, tmp_path, cli, on_exit)
        cluster.start()
        cluster.make_leader("n1", HANG_S)
        logs = site.client().topic("logs")
        for _ in range(40):
            logs.send(os.urandom(300_000))

        for token in TOKENS:
            (tmp_path / "token").write_text(token)
            command = f"ayder status --ready --token-file {tmp_path}/token"
            wait_for(lambda command=command: "has stored no log entry" in site.run(command).out.decode())
        assert site.run("ayder status --ready").code == 1
        assert cluster.status_of("n3").ready

        resize(disk, "128m")
        wait_for(lambda: site.run("ayder status --ready").code == 0)
