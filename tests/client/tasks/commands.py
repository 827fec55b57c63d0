"""Runs ``python -m ayder.client.tasks`` for the tasks in ``application.py``."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from ayder.client.tasks import TaskFailed
from tests.client.tasks import application
from tests.support.waiting import HANG_S
from tests.system.docs.pages import ROOT

APPLICATION = "tests.client.tasks.application:tasks"


def use(monkeypatch, name, client, url, token):
    store = type(application.tasks.store)(name, client)
    store.definitions = application.tasks.store.definitions
    monkeypatch.setattr(application.tasks.store, "__dict__", vars(store))
    for variable, value in {"TASKS_NAME": name, "AYDER_URL": url, "AYDER_TOKEN": token}.items():
        monkeypatch.setenv(variable, value)


@contextmanager
def started(*arguments, **environment):
    line = [sys.executable, "-m", "ayder.client.tasks", arguments[0], APPLICATION, *arguments[1:]]
    with subprocess.Popen(line, cwd=ROOT, env=os.environ | environment) as process:
        try:
            yield process
        finally:
            process.kill()


def run(*arguments, **environment):
    with started(*arguments, **environment) as process:
        return process.wait(HANG_S)


def reason_of(result):
    with pytest.raises(TaskFailed) as raised:
        result.get(0)
    return raised.value.reason
