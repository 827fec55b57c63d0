"""The backend's tests. The name of this file keeps pytest from collecting it."""

import logging
import subprocess
import sys
from contextlib import contextmanager, redirect_stderr, suppress
from datetime import timedelta
from importlib import import_module
from io import StringIO
from unittest import skipIf
from unittest.mock import patch

import django
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.test import SimpleTestCase
from django.utils import timezone
from django.utils.log import configure_logging

from ayder.client import Refused
from ayder.client.django import Backend
from ayder.client.django.backend import queue_priority
from ayder.client.django.loading import load
from ayder.client.kv import Keys
from ayder.client.tasks import TaskFailed, Tasks
from ayder.client.tasks.command import ApplicationError
from ayder.client.tasks.statistics import Recorder
from project.api import PACKAGE, TaskResultDoesNotExist, default_task_backend, signals, work
from project.tasks import add, describe_context, fail, greet, nightly, query, query_async, with_session


class BackendTests(SimpleTestCase):
    databases = ("default",)

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        call_command("ayder_deploy")

    def test_children_run_tasks_and_survive_a_crash(self):
        total = add.enqueue(1, b=2)
        greeting = greet.enqueue("Ann")
        context = describe_context.using(priority=50).enqueue(crashes=1)
        assert add.get_result(total.id) == total
        assert total.status == "READY"

        while not context.is_finished:  # the second attempt follows a backoff
            work()
            context.refresh()
        total.refresh()
        assert (total.status, total.return_value, total.attempts) == ("SUCCESSFUL", 3, 1)
        assert total.enqueued_at <= total.started_at <= total.finished_at
        assert greet.get_result(greeting.id).return_value == {"text": "Hello, Ann", "1": ["bytes"]}
        assert context.return_value == [context.id, 2, 50, "RUNNING"]

    def test_exceptions_are_final_and_keep_their_tracebacks(self):
        classes = {"raise": KeyError, "exit": SystemExit, "result": TypeError, "dead letter": TaskFailed}
        results = {how: fail.enqueue(how) for how in classes}
        with self.assertLogs(PACKAGE, "ERROR"):
            work("--threads")
        for how, result in results.items():
            result.refresh()
            assert (result.status, result.attempts, result.errors[0].exception_class) == ("FAILED", 1, classes[how])
        assert "in fail" in results["raise"].errors[0].traceback

    def test_priorities_and_signals(self):
        for priority in (0, -100, 100, 1, -1):
            add.using(priority=priority).enqueue(priority)
        values = []

        def finished(task_result, **_):
            values.append(task_result.return_value)

        signals.task_finished.connect(finished)
        self.addCleanup(signals.task_finished.disconnect, finished)
        work("--threads")
        assert values == [100, 1, 0, -1, -100]
        assert sorted({queue_priority(priority) for priority in range(-100, 101)}) == list(range(15))

    def test_run_after_and_cancellation(self):
        result = add.using(run_after=timezone.now() + timedelta(hours=1), queue_name="mail").enqueue(1)
        assert add.get_result(result.id) == result
        handle = default_task_backend.tasks.result(result.id)
        assert handle.state() == "delayed"
        with self.assertRaisesMessage(TaskResultDoesNotExist, result.id):
            add.get_result(result.id + "0")
        handle.cancel()
        for missing in (result.id, result.id + "0", "mail:0:99:x", "other:0:0:x", "123"):
            with self.assertRaisesMessage(TaskResultDoesNotExist, missing):
                add.get_result(missing)

    def test_a_job_from_curl_runs(self):
        sent = default_task_backend.tasks.client.topic("site.default").send({"task": add.module_path, "args": [5], "id": "x"})
        work("--threads")
        assert add.get_result(f"default:0:{sent.offset}:x").return_value == 5

    def test_a_job_of_an_unknown_task_has_no_result(self):
        sent = default_task_backend.tasks.client.topic("site.default").send({"task": "removed", "id": "y"})
        job_id = f"default:0:{sent.offset}:y"
        self.addCleanup(default_task_backend.tasks.result(job_id).cancel)
        with self.assertRaisesMessage(TaskResultDoesNotExist, job_id):
            default_task_backend.get_result(job_id)

    def test_each_line_is_logged_once(self):
        own_handler = {
            "version": 1,
            "disable_existing_loggers": False,
            "handlers": {"own": {"class": "logging.StreamHandler"}},
            "loggers": {"django": {"handlers": ["own"]}},
        }
        self.addCleanup(configure_logging, "logging.config.dictConfig", {})
        for debug, setting in [(True, {}), (False, {}), (False, own_handler)]:
            add.enqueue(1)
            with self.settings(DEBUG=debug), patch.object(logging.root, "handlers", []), redirect_stderr(StringIO()) as log:
                configure_logging("logging.config.dictConfig", setting)
                work("--threads")
            assert (log.getvalue().count("state=SUCCESSFUL"), log.getvalue().count("running the tasks")) == (1, 1), log.getvalue()

    def test_an_interrupted_task_stays_in_its_queue(self):
        handle = default_task_backend.tasks.result(fail.enqueue("interrupt").id)
        self.addCleanup(handle.cancel)
        with suppress(KeyboardInterrupt):
            work("--threads")
        assert handle.state() == "waiting"

    def test_mistakes_are_reported(self):
        with self.assertRaisesMessage(TypeError, "do not fit"):
            add.enqueue()
        with self.assertRaisesMessage(ImproperlyConfigured, "no option URLS"):
            Backend("other", {"OPTIONS": {"URLS": ""}})
        with self.assertRaisesMessage(ImproperlyConfigured, "True or False"):
            Backend("other", {"OPTIONS": {"ON_COMMIT": "False"}})
        with self.assertRaisesMessage(CommandError, "must be"):
            work("--backend=immediate")

    def test_children_know_the_tasks_that_the_system_checks_import(self):
        results = [
            import_module("project.urls").welcome.enqueue(),
            import_module("project.templatetags.names").capitalize.enqueue("ann lee"),
        ]
        subprocess.run([sys.executable, "-m", "django", "ayder_worker", "--drain", "--concurrency=1"], check=True)
        for result in results:
            result.refresh()
        assert [result.return_value for result in results] == ["Welcome", "Ann Lee"]

    def test_a_worker_knows_the_tasks_of_other_backends_but_not_their_queues(self):
        call_command("ayder_deploy", backend="slow")
        results = [
            greet.using(backend="slow", queue_name="default").enqueue("Ann"),
            import_module("project.templatetags.names").capitalize.using(backend="slow").enqueue("ann lee"),
        ]
        command = [sys.executable, "-m", "django", "ayder_worker", "--backend=slow", "--drain", "--concurrency=1"]
        subprocess.run(command, check=True)
        for result in results:
            result.refresh()
        assert [result.status for result in results] == ["SUCCESSFUL"] * 2
        assert "slow.mail" not in default_task_backend.tasks.client.topics()

    def test_a_backend_finds_the_result_of_a_task_that_was_declared_with_another(self):
        result = add.enqueue(1)
        work("--threads")
        found = import_module(PACKAGE).task_backends["reader"].get_result(result.id)
        assert found.return_value == 1
        assert found.task.backend == "reader"

    def test_a_traceback_that_cannot_be_stored_is_logged_with_its_task(self):
        fail.enqueue("raise")
        with self.assertLogs("ayder.client", "WARNING") as logs, patch.object(Keys, "put", side_effect=Refused("full")):
            work("--threads", "--no-statistics")
        (line,) = [line for line in logs.output if "the traceback of" in line]
        assert fail.module_path in line

    def test_a_child_starts_after_a_deployment_has_removed_a_module(self):
        with self.assertLogs("ayder.client", "WARNING") as logs:
            load("default", ["project.removed.views"])
        assert "project.removed.views" in logs.output[0]

    def test_deploying_keeps_the_schedules_of_periodic_tasks(self):
        tasks = Tasks(default_task_backend.tasks.name, default_task_backend.tasks.client)
        tasks.task(lambda: None, name="nightly", queue="periodic", cron="0 3 * * *")
        tasks.deploy()
        call_command("ayder_deploy")
        assert "site.periodic.nightly" in tasks.client.schedules()

    def test_a_decorator_can_supply_an_argument(self):
        result = with_session.enqueue(1)
        work("--threads")
        assert with_session.get_result(result.id).return_value == [1, "a session"]

    def test_a_task_can_be_declared_again_around_a_wrapper(self):
        result = nightly.enqueue()
        work("--threads")
        assert nightly.get_result(result.id).return_value == "a session"

    def test_an_error_in_an_import_keeps_its_traceback(self):
        for command, error in [("ayder_worker", ValueError("broken")), ("ayder_deploy", Refused("broken"))]:
            failing_import = patch("ayder.client.django.loading.autodiscover_modules", side_effect=error)
            with failing_import, self.assertRaisesMessage(ApplicationError, "broken"):
                call_command(command)

    def test_the_statistics_name_an_exception_that_does_not_propagate(self):
        tasks = default_task_backend.tasks
        self.addCleanup(tasks.store.hooks.remove, tasks.around(lambda _job: suppress(KeyError)))
        fail.enqueue("raise")
        fail.enqueue("exit")
        with patch.object(Recorder, "record") as record:
            work("--threads")
        assert [call.args[5] for call in record.mock_calls if call.args[0] == fail.module_path] == ["KeyError", "SystemExit"]

    def test_a_hook_sees_the_exception_of_a_task(self):
        seen = []

        @default_task_backend.tasks.around
        @contextmanager
        def hook(job):
            try:
                yield
            except KeyError:
                seen.append(job.result_id)
                raise

        result = fail.enqueue("raise")
        work("--threads")
        assert seen == [result.id]

    def test_a_broken_connection_is_replaced(self):
        for options in (["--threads"], []):
            results = [task.enqueue() for task in (query, query, query_async, query_async, query)]
            work("--queue=default", *options)
            for result in results:
                result.refresh()
            assert [result.status for result in results] == ["SUCCESSFUL"] * 5, options

    @skipIf(django.VERSION < (6,), "only Django 6 has both packages")
    def test_each_kind_of_task_gets_the_classes_and_signals_of_its_package(self):
        both = import_module("project.both")
        for name, task in [("django.tasks", both.built_in), ("django_tasks", both.backported)]:
            base = import_module(f"{name}.base")
            exceptions = import_module(f"{name}.exceptions")
            with self.assertLogs(name, "DEBUG") as logs:  # each package logs its own signals
                result = task.enqueue()
                work("--threads")
            result.refresh()

            assert len(logs.output) == 3, logs.output
            assert type(task) is base.Task
            assert type(result) is base.TaskResult
            assert result.status is base.TaskResultStatus.FAILED
            assert type(result.errors[0]) is base.TaskError
            assert f"KeyError: '{name}.base'" in result.errors[0].traceback
            with self.assertRaisesMessage(exceptions.TaskResultDoesNotExist, "123"):
                task.get_result("123")
            with self.assertRaisesMessage(exceptions.TaskException, "not valid"):
                task.using(queue_name="undeclared")
