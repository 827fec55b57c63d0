"""The programs in ``examples/jobs``."""

import importlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from ayder.client import Client
from tests.support.server import Server

pytestmark = pytest.mark.slow
unique = importlib.import_module("examples.jobs.unique")
results = importlib.import_module("examples.jobs.results")


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("jobs")) as server:
        yield server.start()


@pytest.fixture
def ayder(url, monkeypatch):
    monkeypatch.setenv("AYDER_URL", url)
    with Client() as client:
        yield client
        for name in client.topics():
            client.topic(name).delete()


@pytest.fixture
def queue(ayder):
    ayder.topic(unique.TOPIC).create(2)
    queue = ayder.queue(unique.TOPIC, unique.GROUP)
    queue.configure(dead_letter="dead")
    return queue


def test_a_name_is_free_however_its_job_ends(ayder, capsys):
    for _ in range(2):
        unique.main()
        assert capsys.readouterr().out.splitlines() == [
            "at first: queued",
            "while it waits: already queued",
            "after a cancellation: queued",
            "after a dead letter: queued",
            "after it succeeded: queued",
        ]
    assert ayder.kv(unique.NAMES).get("sales") is None


def test_concurrent_senders_queue_each_name_once(ayder, queue):
    names = ["a", "b", "c"]
    with ThreadPoolExecutor(6) as pool:
        positions = list(pool.map(lambda name: unique.send_unique(ayder, name, ""), names * 6))
    jobs = list(queue.list_jobs())
    assert sorted(job.key for job in jobs) == names
    assert sorted(filter(None, positions)) == sorted((job.partition, job.offset) for job in jobs)


def test_a_name_is_free_after_retention_deletes_its_job(ayder, queue):
    partition, offset = unique.send_unique(ayder, "old", "")
    ayder.api("POST", "/broker/delete-before", {"topic": unique.TOPIC, "partition": partition, "before_offset": offset + 1})
    assert unique.send_unique(ayder, "old", "")


def test_a_redriven_job_does_not_free_the_name_of_a_later_one(ayder, queue):
    unique.send_unique(ayder, "twice", "first")
    queue.run(lambda job: job.dead_letter(), follow=False)
    unique.send_unique(ayder, "twice", "second")
    queue.redrive()
    queue.run(lambda job: unique.finish(ayder, job) if job.text == "first" else job.retry(after=3600), follow=False)
    assert unique.send_unique(ayder, "twice", "third") is None


def test_the_sender_gets_a_result_or_the_reason_for_none(ayder, capsys):
    results.main()
    assert capsys.readouterr().out.splitlines() == [
        "result: 1.5",
        "failed: ZeroDivisionError: division by zero",
        "failed: the job was cancelled, or its result has expired",
    ]
    with pytest.raises(TimeoutError):
        results.wait_for_result(ayder, *results.submit(ayder, [1, 1]), timeout=0)
