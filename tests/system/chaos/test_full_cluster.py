"""S-9: three real nodes fill equal disks while producers retry and workers run, and the runbook gets them out again."""

import contextlib
import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ayder.client import AyderError, Client
from tests.support.small_disks import mounted
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

PRODUCTION_STORAGE = {
    "storage__segment_bytes": 64 << 20,
    "storage__segment_blocks": 32_768,
    "storage__preallocate_bytes": 8 << 20,
    "storage__reserve_bytes": 1 << 20,
}
RESUMES_WITHIN_S = 60
JOBS = 20_000


class Application:
    """Producers and workers that carry on after every error."""

    def __init__(self, urls, seed):
        self.urls = urls
        self.seed = seed
        self.stopped = threading.Event()
        self.acknowledged = {"logs": [], "orders": []}
        self.finished_jobs = []
        self.was_rejected = False

    @contextlib.contextmanager
    def running(self):
        with ThreadPoolExecutor(4) as pool:
            futures = [pool.submit(self._produce, topic) for topic in self.acknowledged]
            futures += [pool.submit(self._work) for _ in range(2)]
            try:
                yield
            finally:
                self.stopped.set()
                for future in futures:
                    future.result()

    def _produce(self, topic):
        rng = random.Random(f"{self.seed} {topic}")
        with Client(self.urls, timeout=3) as client:
            while not self.stopped.wait(0.02):
                values = [rng.randbytes(10_000) for _ in range(rng.randint(1, 15))]
                try:
                    client.topic(topic).send_batch(values)
                except AyderError as error:
                    self.was_rejected |= "the disk is full" in str(error)
                else:
                    self.acknowledged[topic] += values

    def _work(self):
        with Client(self.urls, timeout=3) as client:
            while not self.stopped.wait(0.2):
                with contextlib.suppress(AyderError):
                    for job in client.queue("jobs", "workers").jobs(follow=False):
                        with job:
                            self.stopped.wait(0.2)
                        self.finished_jobs.append(job)
                        if self.stopped.is_set():
                            break


@pytest.mark.parametrize(
    ("seed", "disk_mib", "full_s"), [(0, 16, 10), *[in_soak(seed, (16, 64)[seed % 2], 300) for seed in range(1, 11)]]
)
def test_writes_resume_after_the_runbook(tmp_path, seed, disk_mib, full_s):
    disks = {name: tmp_path / name / "disk" for name in ("n1", "n2", "n3")}
    with mounted(disks.values(), f"{disk_mib}m"), Cluster(tmp_path, **PRODUCTION_STORAGE) as cluster:
        for name, disk in disks.items():
            cluster.nodes[name].data = disk / "data"
        cluster.start()
        urls = [cluster.advertised_url(name) for name in cluster.names]
        application = Application(urls, seed)
        orders = application.acknowledged["orders"]

        def ayder(*arguments):
            subprocess.run([sys.executable, "-m", "ayder", *arguments, "-s", ",".join(urls)], check=True)

        with Client(urls, timeout=120) as client:
            for topic in ("logs", "orders", "jobs"):
                client.topic(topic).create(1)
            for _ in range(JOBS // 1000):
                client.topic("jobs").send_batch([b"{}"] * 1000)
            terms_before = len(cluster.leaders_by_term())

            with application.running():
                while not application.was_rejected:
                    sent = len(orders)
                    assert sent * 10_000 < disk_mib << 20, "the disks never filled"
                    wait_for(lambda sent=sent: application.was_rejected or len(orders) > sent, "the producers have stopped")
                time.sleep(full_s)
                jobs_before = len(application.finished_jobs)
                wait_for(lambda: len(application.finished_jobs) > jobs_before + 2, "the workers have stopped")

                ayder("topic", "trim", "logs", "--before", "-10")
                trimmed_at = time.monotonic()
                orders_before = len(orders)
                wait_for(lambda: len(orders) > orders_before + 50, "writes have not resumed", seconds=RESUMES_WITHIN_S)
                print(f"writes resumed after {time.monotonic() - trimmed_at:.1f} s; leaders: {cluster.leaders_by_term()}")

            stored = {record.value for record in client.topic("orders").read()}
            assert len(set(orders) - stored) == 0
            # A leader whose disk fills first hands over. The disks may have filled a second time by now.
            assert len(cluster.leaders_by_term()) <= terms_before + 2
