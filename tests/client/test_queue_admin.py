"""Changing a queue's settings and redriving its dead letters, against a real node."""

from contextlib import suppress

import pytest

from ayder.client import AyderError, Client, Conflict, Invalid


@pytest.mark.slow
def test_redrive_selects_by_reason_filter_and_limit(ayder: Client) -> None:
    ayder.topic("redriven").send_batch([{"n": number} for number in range(6)], partition=0)
    queue = ayder.queue("redriven", "g")
    queue.configure(max_attempts=1, dead_letter="redriven.dead")
    for job in queue.jobs(follow=False):
        with job:
            job.retry(reason="smtp down" if job.json()["n"] == 5 else "other")
    assert queue.redrive(reason="smtp") == 1
    assert queue.redrive(filter={"field": "value.n", "op": "eq", "value": 4}) == 1
    assert [queue.redrive(limit=1), queue.redrive(), queue.redrive()] == [1, 3, 0]
    ayder.topic("redriven").send({"n": 6}, partition=0)
    assert [record.json()["n"] for record in ayder.group("audit").read("redriven", follow=False)] == list(range(7))
    with pytest.raises(TypeError, match="limit"):
        queue.redrive(limit="3")


def test_a_job_names_its_worker_and_deleting_its_queue_warns(ayder: Client, caplog) -> None:
    sent = ayder.topic("deleted-queue").send("job")
    queue = ayder.queue("deleted-queue", "g")
    for job in queue.jobs(follow=False, worker="host-1"):
        with job:
            info = queue.get_job(sent)
    assert info.worker == "host-1"
    assert info.running_for is not None
    assert [queue.delete(), queue.delete()] == [True, False]
    assert "from the beginning" in caplog.text


def test_update_keeps_the_other_settings(ayder: Client) -> None:
    ayder.topic("updated").create()
    queue = ayder.queue("updated", "g")
    queue.configure(order="key", dead_letter="updated.dead")
    queue.update(max_attempts=2)
    assert [queue.info()[name] for name in ("order", "max_attempts", "dead_letter")] == ["key", 2, "updated.dead"]
    queue.update(dead_letter="")
    assert [queue.info()[name] for name in ("order", "max_attempts", "dead_letter")] == ["key", None, None]


def test_a_delay_longer_than_retention_is_rejected(ayder: Client) -> None:
    ayder.api("POST", "/broker/topics", b'{"name":"short-retention","retention":{"ttl_ms":60000}}')
    with pytest.raises(Invalid, match="time limit"):
        ayder.topic("short-retention").send("x", delay=3600)


def test_jobs_are_controlled_by_what_send_and_list_jobs_return(ayder: Client) -> None:
    topic, queue = ayder.topic("controlled"), ayder.queue("controlled", "g")
    first, second, third = (topic.send(value, partition=0, delay=3600) for value in "abc")
    queue.configure(dead_letter="controlled.dead")
    queue.pause()
    queue.cancel(first)
    with pytest.raises(Conflict):
        queue.cancel((0, 0))
    with pytest.raises(AyderError, match="the others were changed"):
        queue.run_now(first, second, third)
    assert not list(queue.jobs(follow=False))
    queue.resume()
    for job in queue.jobs(follow=False):
        with suppress(ValueError), job:
            job.dead_letter(f"{job.text} is invalid")
            raise ValueError("invalid")
    dead = list(queue.list_jobs("dead"))
    assert [job.reason for job in dead] == ["b is invalid", "c is invalid"]
    with pytest.raises(Invalid):
        queue.discard()
    assert (queue.redrive(jobs=[]), queue.discard(jobs=dead[:1]), queue.redrive(jobs=dead[1:])) == (0, 1, 1)
    assert [job.preview for job in queue.list_jobs()] == ["c"]


def test_the_receipt_of_a_batch_stands_for_all_of_its_jobs(ayder: Client) -> None:
    topic, queue = ayder.topic("batch-cancelled"), ayder.queue("batch-cancelled", "g")
    receipts = topic.send_batch(["a", "b", "c"], partition=0)
    topic.send("d", partition=0)
    queue.configure()
    queue.cancel(*receipts)
    assert [job.preview for job in queue.list_jobs()] == ["d"]
    with pytest.raises(ValueError, match="got 1001"):
        queue.cancel(*topic.send_batch(["x"] * 1001, partition=0))


def test_a_permanent_failure_is_retried_without_a_dead_letter_topic(ayder: Client, caplog: pytest.LogCaptureFixture) -> None:
    ayder.topic("no-dead-letters").send("x")
    queue = ayder.queue("no-dead-letters", "g")
    queue.configure(backoff=[3600])
    for job in queue.jobs(follow=False):
        with job:
            job.dead_letter("invalid")
    assert "cannot dead-letter" in caplog.text and [job.reason for job in queue.list_jobs("retrying")] == ["invalid"]


def test_dead_jobs_are_listed_newest_first(ayder: Client, monkeypatch) -> None:
    ayder.topic("newest").send_batch(list("abc"), partition=0)
    queue = ayder.queue("newest", "g")
    queue.configure(dead_letter="newest.dead")
    for job in queue.jobs(follow=False):
        with job:
            job.dead_letter("invalid")
    monkeypatch.setattr("ayder.client.queue_admin._MAX_JOBS", 2)
    assert [job.preview for job in queue.list_jobs("dead", newest_first=True)] == list("cba")
