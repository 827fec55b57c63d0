"""The application of ``test_recipes.py``. It runs the code in ``RECIPES``, and writes Sentry's events to ``EVENTS``."""

import asyncio
import json
import os
import time
from functools import partial
from pathlib import Path

import django
import sentry_sdk
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection

from ayder.client.tasks import Tasks


class FileTransport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            Path(os.environ["EVENTS"], event["event_id"]).write_text(json.dumps(event))


database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": True}
settings.configure(DATABASES={"default": database})
django.setup()
sentry_sdk.init = partial(sentry_sdk.init, transport=FileTransport(), auto_enabling_integrations=False)
tasks = Tasks(os.environ["APPLICATION"])
exec(os.environ["RECIPES"], {"tasks": tasks})


@tasks.task(name="query", max_attempts=1)
def query():
    """Use the connection, and then make the server end it."""
    with connection.cursor() as cursor:
        (pid,) = cursor.execute("SELECT pg_backend_pid()").fetchone()
    with connection.Database.connect() as other:
        other.execute("SELECT pg_terminate_backend(%s, 60000)", [pid])


@tasks.task(name="query_async", max_attempts=1)
async def query_async():
    await sync_to_async(lambda: query())()


def identify(user):
    if user != "anonymous":
        sentry_sdk.set_user({"id": user})
        sentry_sdk.set_tag(user, "yes")


def meet(user, other):
    """Wait until another job has set its user too."""
    Path(user).touch()
    while not Path(other).exists():
        time.sleep(0.01)


@tasks.task(name="fail", max_attempts=1)
def fail(user, other):
    identify(user)
    meet(user, other)
    raise ValueError(user)


@tasks.task(name="fail_async", max_attempts=1)
async def fail_async(user, other):
    identify(user)
    await asyncio.to_thread(meet, user, other)
    raise ValueError(user)


@tasks.task(name="hang", max_attempts=1, timeout=0.2)
async def hang():
    identify("patient")
    await asyncio.Event().wait()
