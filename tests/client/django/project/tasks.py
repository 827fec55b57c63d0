import os
import signal
import sys
from dataclasses import replace
from functools import wraps

from asgiref.sync import sync_to_async
from django.db import connection

from ayder.client.tasks import current_job
from project.api import task
from project.models import Page


@task
def add(a, b=0):
    return a + b


@task(queue_name="mail")
async def greet(name):
    return {"text": f"Hello, {name}", 1: (b"bytes",)}


@task(takes_context=True)
def describe_context(context, crashes):
    if context.attempt <= crashes:
        os.kill(os.getpid(), signal.SIGKILL)
    seen_by_others = describe_context.get_result(context.task_result.id)
    return [context.task_result.id, context.attempt, context.task_result.task.priority, seen_by_others.status]


@task
def fail(how):
    if how == "exit":
        sys.exit(3)
    if how == "interrupt":
        raise KeyboardInterrupt
    if how == "result":
        return object()
    if how == "dead letter":
        return current_job().dead_letter("given up")
    raise KeyError(how)


def supply_session(function):
    @wraps(function)
    def wrapper(*args):
        return function(*args, session="a session")

    return wrapper


@task
@supply_session
def with_session(number, session):
    return [number, session]


@task
def query():
    Page.objects.count()
    connection.connection.close()  # as a restart of the database does


@task
async def query_async():
    await Page.objects.acount()
    await sync_to_async(query.func)()


@task
def read_title(page_id):
    return Page.objects.get(id=page_id).title


@task
def read_arguments(result_id):
    return add.get_result(result_id).args


@task
def nightly(session=None):
    return session


nightly = replace(nightly, func=supply_session(nightly.func))  # as django-crontask does for Sentry
