"""The tests of jobs that are enqueued in a transaction."""

import itertools
import json
import random
import subprocess
import sys
from contextlib import contextmanager, suppress
from datetime import timedelta
from unittest.mock import Mock, patch

from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import transaction
from django.db.models.signals import post_save
from django.test import SimpleTestCase
from django.utils import timezone

from ayder.client import Refused
from project.api import TaskResultDoesNotExist, default_task_backend, signals, work
from project.models import Page
from project.tasks import add, describe_context, fail, read_arguments, read_title

DAY_S = 86_400
tasks = default_task_backend.tasks
results = tasks.client.kv("site.results")


def waiting():
    """Return the first argument of each waiting job."""
    return [json.loads(job.preview)["args"][0] for job in tasks.queue().list_jobs("waiting")]


def lifetime_of_key(result):
    return (results.get(f"job:{result.id}").expires_at - timezone.now()).total_seconds()


@contextmanager
def before_the_next_put(action):
    """Call ``action`` just before the next KV key is stored."""

    def put(*args, **kwargs):
        patcher.stop()
        action()
        return results.put(*args, **kwargs)

    patcher = patch.object(type(results), "put", staticmethod(put))
    patcher.start()
    try:
        yield
    finally:
        patcher.stop()


class CommitTests(SimpleTestCase):
    databases = ("default", "other")

    def setUp(self):
        call_command("ayder_deploy")
        self.addCleanup(work, "--threads")

    def connect(self, signal, receiver):
        signal.connect(receiver)
        self.addCleanup(signal.disconnect, receiver)

    def test_a_job_from_post_save_sees_the_saved_row(self):
        """Wagtail updates its search index in this way."""
        page = Page.objects.create(title="old")
        enqueued = []
        self.connect(post_save, lambda instance, **_: enqueued.append(read_title.enqueue(instance.id)))
        with transaction.atomic():
            page.title = "edited"
            page.save()
            Page.objects.create(title="created")
            work("--threads")  # a worker that is faster than the request
        work("--threads")
        assert [read_title.get_result(result.id).return_value for result in enqueued] == ["edited", "created"]

    def test_jobs_are_sent_exactly_if_rows_would_be_stored(self):
        """The database is the model, for random nestings of transactions and savepoints."""
        chance = random.Random(1)
        titles = (f"row {number}" for number in itertools.count())

        def block(depth):
            with suppress(KeyError), transaction.atomic():
                for _ in range(3):
                    if depth and chance.random() < 0.5:
                        block(depth - 1)
                    else:
                        enqueue = chance.choice([add.enqueue, async_to_sync(add.aenqueue)])
                        enqueue(Page.objects.create(title=next(titles)).title, "")
                if chance.random() < 0.4:
                    raise KeyError

        for _ in range(8):
            block(2)
        stored = [page.title for page in Page.objects.filter(title__startswith="row").order_by("id")]
        assert stored
        assert waiting() == stored

    def test_the_job_and_its_signal_wait_for_the_commit(self):
        signalled = []
        self.connect(signals.task_enqueued, lambda task_result, **_: signalled.append(task_result))
        numbers = [1]
        with transaction.atomic():
            result = add.enqueue(numbers, [])
            numbers.append(2)
            assert signalled == []
            with self.assertRaisesMessage(TaskResultDoesNotExist, result.id):
                result.refresh()
        assert signalled == [result]
        assert add.get_result(result.id) == result
        assert waiting() == [[1]]

    def test_another_process_finds_the_result(self):
        with transaction.atomic():
            result = add.enqueue(1, 2)
        work("--threads")
        program = f"from project.tasks import add; print(add.get_result({result.id!r}).return_value)"
        output = subprocess.check_output([sys.executable, "-m", "django", "shell", "-v0", "-c", program], text=True)
        assert output == "3\n"

    def test_a_task_finds_the_result_of_another_job(self):
        with transaction.atomic():
            reader = read_arguments.enqueue(add.enqueue(1, 2).id)
        work("--threads")
        assert read_arguments.get_result(reader.id).return_value == [1, 2]

    def test_the_key_lasts_as_long_as_the_job_or_its_result(self):
        with transaction.atomic():
            succeeded = add.enqueue(1)
            failed = fail.enqueue("raise")
            delayed = add.using(run_after=timezone.now() + timedelta(days=30)).enqueue(1)
        work("--threads")
        assert 3000 < lifetime_of_key(succeeded) <= 3660
        assert 6 * DAY_S < lifetime_of_key(failed) <= 7 * DAY_S
        assert 36 * DAY_S < lifetime_of_key(delayed) <= 37 * DAY_S
        assert fail.get_result(failed.id).errors[0].exception_class is KeyError

    def test_a_worker_can_finish_before_the_key_is_stored(self):
        with before_the_next_put(lambda: work("--threads")), transaction.atomic():
            result = describe_context.enqueue(crashes=0)
        result.refresh()
        assert result.return_value == [result.id, 1, 0, "RUNNING"]
        assert lifetime_of_key(result) <= 3660

    def test_a_failed_send_stops_no_other_job(self):
        with self.assertLogs("ayder.client", "ERROR") as logs, transaction.atomic():
            lost = add.using(backend="undeployed").enqueue(1)
            add.enqueue(2)
        assert f"{lost.id} of task project.tasks.add was not sent" in logs.output[0]
        assert waiting() == [2]

    def test_a_failed_key_stops_no_job(self):
        refuse = Mock(side_effect=Refused("the store is full"))
        with self.assertLogs("ayder.client", "WARNING") as logs, before_the_next_put(refuse), transaction.atomic():
            result = add.enqueue(1)
            add.enqueue(2)
        assert f"{result.id} of task project.tasks.add was sent, but" in logs.output[0]
        assert waiting() == [1, 2]

    def test_a_job_succeeds_although_its_worker_cannot_store_the_key(self):
        with transaction.atomic():
            result = add.enqueue(1)
        refuse = Mock(side_effect=Refused("the store is full"))
        with self.assertLogs("ayder.client", "WARNING") as logs, before_the_next_put(refuse):
            work("--threads", "--no-statistics")
        assert f"{result.id} of task project.tasks.add has succeeded" in logs.output[0]
        assert add.get_result(result.id).return_value == 1

    def test_a_failed_receiver_stops_no_job(self):
        self.connect(signals.task_enqueued, lambda **_: 1 / 0)
        with self.assertLogs("django.db", "ERROR"), transaction.atomic():
            add.enqueue(1)
            add.enqueue(2)
        assert waiting() == [1, 2]

    def test_wrong_arguments_are_refused_before_the_commit(self):
        with transaction.atomic(), self.assertRaisesMessage(TypeError, "Unsupported type"):
            add.enqueue(object())

    def test_a_manual_transaction_is_refused(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        with self.assertRaisesMessage(transaction.TransactionManagementError, "manual"):
            add.enqueue(1)
        assert waiting() == []

    def test_a_transaction_on_another_database_delays_nothing(self):
        with transaction.atomic(using="other"):
            add.enqueue(1)
            assert waiting() == [1]

    def test_without_the_option_a_job_is_sent_at_once_with_one_warning(self):
        undecided = add.using(backend="undecided")
        with self.assertNoLogs("ayder.client"):
            undecided.enqueue(1)
        with transaction.atomic():
            with self.assertNoLogs("ayder.client"):
                add.using(backend="at_once").enqueue(2)
            with self.assertLogs("ayder.client", "WARNING") as logs:
                undecided.enqueue(3)
                undecided.enqueue(4)
            assert waiting() == [1, 2, 3, 4]
        assert ["ON_COMMIT" in line for line in logs.output] == [True]
