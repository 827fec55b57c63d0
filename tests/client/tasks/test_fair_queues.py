"""``fair_queues`` and ``using(tenant=...)``."""

import zlib

import pytest

from ayder.client import Conflict, NotFound, Unavailable
from ayder.client.tasks import Tasks, current_job
from tests.client.tasks.workers import drain

ACME = zlib.crc32(b"acme") % 200


@pytest.fixture
def tasks(tasks):
    return Tasks(tasks.name, tasks.client, fair_queues={"default": 200})


@pytest.fixture
def partitions():
    return []


@pytest.fixture
def note(tasks, partitions):
    return tasks.task(name="note")(lambda *_: partitions.append(current_job().record.partition))


@pytest.mark.slow
def test_a_tenant_does_not_wait_for_the_backlog_of_another(tasks, note, partitions):
    tasks.deploy()
    for _ in range(10):
        note.enqueue()
    note.using(tenant="acme").enqueue()
    drain(tasks)
    assert sorted(partitions[:2]) == [0, ACME]


@pytest.mark.sampled
@pytest.mark.parametrize("options", [{}, {"unique": "a"}, {"debounce": "a"}, {"key": "ann", "delay": 0}], ids=str)
def test_only_the_tenant_chooses_the_partition_and_no_send_creates_the_topic(tasks, note, partitions, options):
    task = note.using(tenant="acme", **options)
    with pytest.raises(NotFound, match="deploy"):
        task.enqueue()
    tasks.deploy()
    result = task.enqueue()
    drain(tasks)
    assert partitions == [ACME]
    assert tasks.result(result.id).state() == "succeeded"


@pytest.mark.slow
def test_steps_and_failure_handlers_inherit_the_tenant_even_through_a_plain_queue(tasks, note, partitions):
    inner = tasks.workflow(name="inner", queue="plain", retry_on=(), on_failure=note)(lambda: note.enqueue().get() / 0)
    outer = tasks.workflow(name="outer")(lambda: inner.enqueue().get())
    tasks.deploy()
    outer.using(tenant="acme").enqueue()
    drain(tasks)
    assert partitions == [ACME, ACME]


def test_a_fair_queue_can_have_periodic_tasks(tasks, partitions, caplog):
    tasks.task(name="sweep", cron="0 3 29 2 *")(lambda: partitions.append(current_job().record.partition))
    tasks.deploy()
    tasks.client.schedule(f"{tasks.name}.periodic.sweep").run()
    drain(tasks)
    assert partitions == [0]
    assert "differs" not in caplog.text


@pytest.mark.parametrize(
    "misuse",
    [
        lambda tasks, note: note.using(priority=1).enqueue(),
        lambda tasks, note: note.using(tenant="acme", queue="plain").enqueue(),
        lambda tasks, note: note.using(tenant=7),
        lambda tasks, note: tasks.task(print, priority=1),
        lambda tasks, note: tasks.task(print, on_failure=note.using(priority=1)),
        lambda tasks, note: Tasks("a", fair_queues="imports"),
        lambda tasks, note: Tasks("a", fair_queues=["a.b"]),
        lambda tasks, note: Tasks("a", fair_queues={"imports": 1}),
    ],
)
def test_misuse_is_rejected(tasks, note, misuse):
    with pytest.raises((TypeError, ValueError)):
        misuse(tasks, note)


@pytest.mark.parametrize(("before", "after"), [({}, ["q"]), ({}, {"q": 16}), ({"q": 16}, {}), ({"q": 8}, ["q"])], ids=str)
def test_a_deployed_queue_cannot_change(tasks, before, after):
    Tasks(tasks.name, tasks.client, fair_queues=before).deploy("q")
    with pytest.raises(Conflict, match=r"cannot be changed\. Use a new name"):
        Tasks(tasks.name, tasks.client, fair_queues=after).deploy("q")


def test_only_a_full_store_makes_a_send_go_without_its_idempotency_key(tasks, note, requests):
    tasks.deploy()
    requests.fail(b"/transaction", Unavailable("refused", code="no_quorum"), times=1)
    with pytest.raises(Unavailable):
        note.enqueue()


@pytest.mark.parametrize(("tenant", "partition"), [("acme", ACME), (None, 0)])
def test_a_task_can_pass_its_tenant_on(tasks, note, partitions, tenant, partition):
    split = tasks.task(name="split")(lambda: note.using(tenant=current_job().tenant).enqueue().id)
    tasks.deploy()
    split.using(tenant=tenant).enqueue()
    drain(tasks)
    assert partitions == [partition]
