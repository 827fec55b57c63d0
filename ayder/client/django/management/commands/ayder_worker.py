"""``manage.py ayder_worker``."""

from __future__ import annotations

from argparse import ArgumentParser
from functools import partial
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from ayder.client.django.loading import load, modules_for_children, queue_names
from ayder.client.errors import AyderError
from ayder.client.tasks.command import add_worker_arguments, describe_error, worker_options
from ayder.client.tasks.worker import run_worker
from ayder.client.workers.failures import ReleaseChanged


class Command(BaseCommand):
    help = "Run the project's tasks until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="the alias in TASKS (%(default)s)")
        add_worker_arguments(parser)

    def handle(self, *_args: object, backend: str, **options: Any) -> None:
        try:
            load_tasks = partial(load, backend, modules_for_children())
            run_worker(load_tasks, options["queue"] or queue_names(backend), worker_options(options))
        except (AyderError, ReleaseChanged, ValueError) as error:
            raise CommandError(describe_error(error)) from error
