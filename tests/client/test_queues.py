"""Workers that share a topic, against a real node."""

import threading
import time

import anyio
import pytest

from ayder.client import AsyncClient, Client
from ayder.client.testing import Node


def test_workers_share_the_records(ayder: Client) -> None:
    topic = ayder.topic("shared")
    topic.send_batch([str(number) for number in range(100)])
    done: list[str] = []

    def work() -> None:
        for job in ayder.queue("shared", "workers").jobs(follow=False, batch=3):
            with job:
                done.append(job.text)

    threads = [threading.Thread(target=work) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(done, key=int) == [str(number) for number in range(100)]
    assert ayder.group("workers").info()["lag"] == 0


def test_a_failed_job_is_redelivered(ayder: Client) -> None:
    ayder.topic("failing").send({"to": "alice"}, key="k")
    queue = ayder.queue("failing", "g")
    queue.configure(max_attempts=3, dead_letter="failing.dead", backoff=[])
    jobs = queue.jobs(follow=False)
    with pytest.raises(OSError), next(jobs) as job:  # noqa: PT012
        assert (job.json(), job.key, job.attempt) == ({"to": "alice"}, b"k", 1)
        raise OSError("smtp down")
    with next(jobs) as job:
        assert job.attempt == 2
        job.retry(after=0, reason="bounced")
    with next(jobs) as job:
        job.retry(after=0, reason="bounced again")
    assert next(jobs, None) is None
    (dead,) = ayder.topic("failing.dead").read()
    assert dead.headers["ayder-dead-reason"] == "bounced again"


def test_a_worker_may_start_before_the_first_record(ayder: Client, caplog: pytest.LogCaptureFixture) -> None:
    jobs = ayder.queue("not-yet", "g").jobs()
    sender = threading.Timer(0.2, ayder.topic("not-yet").send, ["v"])
    sender.start()
    with next(jobs) as job:
        assert job.text == "v"
    sender.join()
    assert caplog.messages == ["there is no topic 'not-yet' (waiting for its first record)"]


def test_a_retry_waits_for_its_delay(ayder: Client) -> None:
    ayder.topic("delayed").send("v")
    jobs = ayder.queue("delayed", "g").jobs()
    began = time.monotonic()
    with next(jobs) as job:
        job.retry(after=0.5)
    with next(jobs) as job:
        assert job.attempt == 2
    assert time.monotonic() - began > 0.4


def test_forgetting_the_with_block_warns(ayder: Client) -> None:
    ayder.topic("forgotten").send_batch(["1", "2", "3"], partition=0)

    def forgetful() -> list[str]:
        return [repr(job) for job in ayder.queue("forgotten", "g").jobs(follow=False, batch=3)]

    with pytest.warns(RuntimeWarning, match="write `with job:`") as told:
        assert "value=b'1'" in forgetful()[0]
    assert len(told) == 3


def test_a_lease_is_renewed_while_its_block_runs(ayder: Client) -> None:
    ayder.topic("slow").send("v")
    queue = ayder.queue("slow", "g")
    with next(queue.jobs(lease=3)) as job:  # a third of the lease must be enough on a busy machine
        time.sleep(3.5)
        assert next(queue.jobs(follow=False), None) is None
        assert not job.lost
    assert ayder.group("g").info()["lag"] >= 0
    assert queue.info()["in_flight"] == 0


def test_a_job_that_waited_too_long_in_its_batch_is_left_to_others(ayder: Client) -> None:
    ayder.topic("batched").send_batch(["1", "2"], partition=0)
    queue = ayder.queue("batched", "g")
    jobs = queue.jobs(lease=2, batch=2, follow=False)  # long enough for the first job on a busy machine
    with next(jobs) as first:
        assert first.text == "1"
    time.sleep(2.2)
    with next(queue.jobs(follow=False)) as taken:
        assert (taken.text, taken.attempt) == ("2", 2)
        assert next(jobs, None) is None


def test_a_task_is_cancelled_when_its_lease_is_lost(ayder_node: Node, ayder: Client) -> None:
    async def main() -> None:
        async with AsyncClient(ayder_node.url) as client:
            await client.topic("cancelled").send("v")
            async for job in client.queue("cancelled", "g").jobs(lease=0.3):
                async with job:
                    await client.group("g").seek("cancelled", "earliest")
                    await anyio.sleep_forever()
                assert job.lost
                break

    anyio.run(main, backend="trio")
