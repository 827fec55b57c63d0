"""The guide's hooks for Django's connections and for Sentry, with the real libraries."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from ayder.client.tasks import Tasks
from tests.support.postgresql import postgresql, programs
from tests.system.docs.pages import ROOT, text_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("mode", [["--threads"], []], ids=["threads", "children"]),
]

IMPORTS = """
from __future__ import annotations
from contextlib import asynccontextmanager, contextmanager
from asgiref.sync import sync_to_async
from django.db import close_old_connections
"""


def recipes():
    blocks = text_of("guides/django-and-fastapi.md").split("```")[1::2]
    return IMPORTS + "".join(block.partition("\n")[2] for block in blocks if "@tasks.around" in block)


class Application:
    """Sends jobs to ``recipe_tasks.py``, which only the worker imports."""

    def __init__(self, node, client, directory):
        self.tasks = Tasks(f"recipes-{os.urandom(4).hex()}", client)
        self.tasks.deploy("default")
        self.events = directory / "events"
        self.events.mkdir()
        self.environment = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(ROOT), str(Path(__file__).parent)]),
            "AYDER_URL": node.url,
            "AYDER_TOKEN": node.token,
            "APPLICATION": self.tasks.name,
            "RECIPES": recipes(),
            "EVENTS": str(self.events),
        }

    def enqueue(self, name, *args):
        return self.tasks.task(lambda *_: None, name=name).enqueue(*args)

    def work(self, *options):
        command = [sys.executable, "-m", "ayder.client.tasks", "worker", "recipe_tasks:tasks", "--drain", *options]
        subprocess.run(command, cwd=self.events.parent, env=self.environment, check=True, timeout=180)

    def reported(self):
        """Return the exception's type, the user and the tags of each event."""
        events = [json.loads(path.read_text()) for path in self.events.iterdir()]
        return [(event["exception"]["values"][-1]["type"], event.get("user"), event.get("tags") or {}) for event in events]


@pytest.fixture
def application(ayder_node, ayder, tmp_path):
    return Application(ayder_node, ayder, tmp_path)


@pytest.fixture(scope="module")
def database():
    found = programs()
    if found is None:
        pytest.skip("PostgreSQL is not installed: initdb and psql are needed")
    with postgresql(found) as server:
        yield server


def test_no_attempt_is_lost_to_a_dropped_connection(application, database, mode):
    application.environment |= database.environment
    results = [application.enqueue(name) for name in ["query", "query_async"] * 3]
    application.work("--concurrency=1", *mode)
    assert [result.state() for result in results] == ["succeeded"] * 6


def test_each_failure_reaches_sentry_once_with_only_its_own_user_and_tags(application, mode):
    expected = []
    for name, first, second in [("fail", "ann", "bob"), ("fail_async", "cat", "dan")]:
        for user, other in [(first, second), (second, first)]:
            result = application.enqueue(name, user, other)
            expected.append(("ValueError", {"id": user}, {"task": name, "job": result.id, user: "yes"}))
    for name in ("fail", "fail_async"):
        result = application.enqueue(name, "anonymous", "anonymous")
        expected.append(("ValueError", None, {"task": name, "job": result.id}))
    application.enqueue("hang")
    expected.append(("TimeoutError", None, {}))

    application.work("--concurrency=2", *mode)

    def job_of(event):
        return event[2].get("job", "")

    assert sorted(application.reported(), key=job_of) == sorted(expected, key=job_of)
