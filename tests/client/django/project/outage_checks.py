"""The tests of ``COMMIT_TIMEOUT``, which is 10 for the default backend. Requests take time only on a mock clock."""

import math
from contextlib import suppress
from unittest.mock import patch

from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import transaction
from django.test import SimpleTestCase

from ayder.client import OutcomeUnknown, Unavailable
from ayder.client.django import Backend
from ayder.client.requests.retry_policy import RetryPolicy
from project.api import signals, work
from project.commit_checks import waiting
from project.tasks import add

CLIENT_TIMEOUT_S = 30


class OutageTests(SimpleTestCase):
    databases = ("default",)

    def setUp(self):
        call_command("ayder_deploy")
        self.addCleanup(work, "--threads")
        self.now = 0
        self.send_s = self.key_s = 0
        self.error = Unavailable
        self.enterContext(patch("ayder.client.django.commits.monotonic", lambda: self.now))
        self.enterContext(patch.object(RetryPolicy, "execute", lambda policy, call: self.execute(policy, call)))

    def execute(self, policy, call, execute=RetryPolicy.execute):
        if call.changes and call.timeout != 0:
            needed_s = self.key_s if call.path.startswith("/kv/") else self.send_s
            timeout_s = call.timeout or CLIENT_TIMEOUT_S
            self.pass_time(min(needed_s, timeout_s))
            if needed_s > timeout_s:
                raise self.error("timed out")
            call.timeout = None
        return execute(policy, call)

    def pass_time(self, seconds):
        self.now += seconds

    def commit(self, task=add):
        with transaction.atomic():
            return [task.enqueue(number).id for number in range(3)]

    def test_the_jobs_of_a_commit_share_the_limit_and_each_is_logged(self):
        self.send_s, self.error = math.inf, OutcomeUnknown
        with self.assertLogs("ayder.client", "ERROR") as logs, patch.object(signals.task_enqueued, "send") as signal:
            ids = self.commit()
        assert self.now == 10
        assert not signal.called
        outcomes = ["may not have been sent", "was not sent", "was not sent"]
        for job, outcome, line in zip(ids, outcomes, logs.output, strict=True):
            assert f"{job} of task project.tasks.add {outcome}" in line

    def test_the_next_commit_has_a_limit_of_its_own(self):
        self.send_s = math.inf
        with self.assertLogs("ayder.client", "ERROR"):
            self.commit()
        with suppress(KeyError), transaction.atomic():
            add.enqueue("rolled back")
            raise KeyError
        self.send_s = 1
        self.commit()
        assert waiting() == [0, 1, 2]

    def test_a_slow_cluster_gets_every_job_and_key(self):
        self.send_s = self.key_s = 4
        with self.assertNoLogs("ayder.client"):
            self.commit()
        assert waiting() == [0, 1, 2]

    def test_other_callbacks_do_not_count(self):
        with transaction.atomic():
            for number in range(2):
                transaction.on_commit(lambda: self.pass_time(60))
                add.enqueue(number)
        assert waiting() == [0, 1]

    def test_a_full_store_costs_half_of_the_limit_and_no_job(self):
        self.key_s = math.inf
        with self.assertLogs("ayder.client", "WARNING"):
            self.commit()
        assert self.now == 5
        assert waiting() == [0, 1, 2]

    def test_an_outage_can_begin_between_a_job_and_its_key(self):
        self.key_s = math.inf
        with self.assertLogs("ayder.client", "ERROR"), transaction.atomic():
            add.enqueue(0)
            transaction.on_commit(lambda: setattr(self, "send_s", math.inf))
            add.enqueue(1)
        assert self.now == 10

    def test_without_the_option_each_job_has_the_timeout_of_the_client(self):
        self.send_s = math.inf
        with self.assertLogs("ayder.client", "ERROR"):
            self.commit(add.using(backend="undeployed"))
        assert self.now == 3 * CLIENT_TIMEOUT_S

    def test_an_interrupted_send_is_logged(self):
        self.send_s, self.error = math.inf, SystemExit
        with self.assertLogs("ayder.client", "ERROR") as logs, self.assertRaisesMessage(SystemExit, "timed out"):
            self.commit()
        assert "may not have been sent" in logs.output[0]

    def test_the_limit_is_a_positive_number(self):
        for limit in (0, -1, True, "10", math.nan, math.inf):
            with self.assertRaisesMessage(ImproperlyConfigured, "positive"):
                Backend("default", {"OPTIONS": {"COMMIT_TIMEOUT": limit}})
