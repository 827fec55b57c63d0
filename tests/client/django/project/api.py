"""The Tasks API under test: ``django.tasks`` or ``django_tasks``."""

import os
from importlib import import_module

from django.core.management import call_command

PACKAGE = os.environ["SITE_PACKAGE"]

task = import_module(PACKAGE).task
default_task_backend = import_module(PACKAGE).default_task_backend
signals = import_module(f"{PACKAGE}.signals")
TaskResultDoesNotExist = import_module(f"{PACKAGE}.exceptions").TaskResultDoesNotExist


def work(*arguments):
    call_command("ayder_worker", "--drain", "--concurrency=1", *arguments)
