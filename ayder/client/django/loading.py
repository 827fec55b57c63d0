"""Loads a project's tasks, for the management commands and for the worker's child processes."""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from importlib import import_module

import django
from django.apps import apps
from django.conf import settings
from django.core.management.base import CommandError
from django.utils.module_loading import autodiscover_modules

from ayder.client.django.apis import DEFAULT_API
from ayder.client.django.backend import Backend, declaring_modules, modules_being_imported
from ayder.client.errors import AyderError
from ayder.client.tasks.command import ApplicationError, log_to_stderr
from ayder.client.tasks.store import Store
from ayder.client.workers.failures import describe

logger = logging.getLogger("ayder.client")


def load(alias: str, modules: Sequence[str] = ()) -> Store:
    """Import ``modules`` and the ``tasks`` module of each app, and return the tasks that the backend ``alias`` can run."""
    if not apps.ready:
        django.setup()
    backend = _backend(alias)
    try:
        for module in modules:
            _import_unless_removed(module)
        autodiscover_modules("tasks")
    except (AyderError, ValueError) as error:  # the commands print these without a traceback
        raise ApplicationError(f"cannot import the project's tasks: {describe(error)}") from error
    backend.register_tasks_of_other_backends()
    log_to_stderr()
    return backend.tasks.store


def queue_names(alias: str) -> list[str]:
    """Return the queues in the backend's ``QUEUES``, and those that its tasks declare."""
    return load(alias).queue_names(_backend(alias).queues)


def modules_for_children() -> list[str]:
    """Return the modules that a child must import to know the tasks of this process.

    A command's system checks import views, template tags and more, and running them in each child would be slow.
    """
    urlconf = getattr(settings, "ROOT_URLCONF", "")  # views can also connect signals and register hooks
    modules = [*declaring_modules, urlconf]
    callers = modules_being_imported()  # importing one of these would start another worker
    return [module for module in modules if module in sys.modules and module not in callers]


def _backend(alias: str) -> Backend:
    backends = DEFAULT_API.task_backends
    backend = backends[alias] if alias in backends.settings else None
    if not isinstance(backend, Backend):
        raise CommandError(f'TASKS["{alias}"]["BACKEND"] must be "ayder.client.django.Backend"; choose another with --backend')
    return backend


def _import_unless_removed(module: str) -> None:
    """A child can start after a deployment has replaced the files from which its worker was started."""
    try:
        import_module(module)
    except ModuleNotFoundError as error:
        is_removed = f"{module}.".startswith(f"{error.name}.")
        if not is_removed:
            raise
        logger.warning("a child process cannot find module %s, so the jobs of its tasks are postponed", module)
