"""``manage.py ayder_deploy``."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from ayder.client.django.loading import load, queue_names
from ayder.client.errors import AyderError
from ayder.client.tasks.command import describe_error
from ayder.client.tasks.deployment import deploy


class Command(BaseCommand):
    help = "Create the queues of the project's tasks. Run it at each deployment, like migrate."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="the alias in TASKS (%(default)s)")

    def handle(self, *_args: object, backend: str, **_options: Any) -> None:
        try:
            # Django has no periodic tasks, so any schedule belongs to a Tasks object that shares the backend's name.
            deploy(load(backend), queue_names(backend), delete_schedules=False)
        except (AyderError, ValueError) as error:
            raise CommandError(describe_error(error)) from error
