"""With ``start="latest"``, a new queue skips the stored records, and no later start skips any."""

import uuid

import anyio
import pytest

from ayder.client import AsyncClient


def with_run(queue, **more):
    texts = []
    queue.run(lambda job: texts.append(job.text), follow=False, signals=False, **more)
    return texts


def with_slots(queue, **more):
    return sorted(with_run(queue, concurrency=3, **more))


def with_jobs(queue, **more):
    return finish(queue.jobs(follow=False, **more))


def with_worker(queue, **more):
    with queue.worker() as worker:
        return finish(worker.jobs(follow=False, **more))


def finish(jobs):
    texts = []
    for job in jobs:
        with job:
            texts.append(job.text)
    return texts


@pytest.fixture
def topic(ayder):
    return ayder.topic(uuid.uuid4().hex)


@pytest.fixture
def queue(ayder, topic):
    return ayder.queue(topic.name, "g")


@pytest.mark.parametrize("old", [[], ["old"]])
@pytest.mark.parametrize("work", [with_run, with_slots, with_jobs, with_worker])
def test_only_the_first_start_skips_records(topic, queue, work, old):
    topic.create(2)
    for value in old:
        topic.send(value, partition=1)
    queue.configure(backoff=[0])
    assert work(queue, start="latest") == []
    topic.send_batch(["a", "b"], partition=0)
    assert work(queue, start="latest") == ["a", "b"]


def test_jobs_start_at_the_call(topic, queue):
    topic.send("old")
    jobs = queue.jobs(start="latest", follow=False)
    topic.send("a")
    assert finish(jobs) == ["a"]


def test_async_jobs_start_where_they_are_awaited(ayder_node, topic):
    async def main():
        async with AsyncClient(ayder_node.url, token=ayder_node.token) as client:
            jobs = await client.queue(topic.name, "g").jobs(start="latest", follow=False)
            topic.send("a")
            async with await anext(jobs) as job:
                return job.text

    topic.send("old")
    assert anyio.run(main) == "a"


def test_the_first_job_of_a_later_topic_survives_a_restart(ayder, topic, queue):
    jobs = queue.jobs(start="latest", idle_timeout=0)
    topic.send("a")
    with next(jobs) as job:
        job.release()
    jobs.close()
    # Without a commit, the queue would count as new once the node has forgotten its worker.
    assert [record.text for record in ayder.group("g").read(topic.name, default_from="latest")] == ["a"]
    assert with_jobs(queue, start="latest") == ["a"]


def test_a_queue_whose_first_job_is_running_is_not_new(topic, queue):
    topic.send_batch(["a", "b"], partition=0)
    jobs = queue.jobs(follow=False)
    with next(jobs):
        assert with_jobs(queue, start="latest") == ["b"]


@pytest.mark.parametrize(("name", "start"), [("t", "now"), ("t", -1), ("t*", "latest")])
def test_any_other_start_is_refused(ayder, name, start):
    with pytest.raises(ValueError, match=r"latest|single topic"):
        ayder.queue(name, "g").jobs(start=start)
