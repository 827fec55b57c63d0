"""The two packages that provide the Tasks API: ``django.tasks`` in Django 6, and its backport ``django_tasks``.

Both read the setting ``TASKS``, and one process can use both. Each has its own classes, exceptions, signals and instances of a
backend, so a task must be served with those of the package that declared it.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any, TypeAlias

BUILT_IN = "django.tasks"
BACKPORT = "django_tasks"

Task: TypeAlias = Any
"""The ``Task`` of either package."""
TaskResult: TypeAlias = Any
"""The ``TaskResult`` of either package."""


@dataclass(frozen=True)
class Api:
    """The parts of one package that the backend uses."""

    base: ModuleType
    signals: ModuleType
    task_backends: Any
    base_backend: Any
    invalid_task: type[Exception]
    result_does_not_exist: type[Exception]
    normalize_json: Any


@cache
def _load(package: str) -> Api:
    is_backport = package == BACKPORT
    exceptions = import_module(f"{package}.exceptions")
    return Api(
        base=import_module(f"{package}.base"),
        signals=import_module(f"{package}.signals"),
        task_backends=import_module(package).task_backends,
        base_backend=import_module(f"{package}.backends.base").BaseTaskBackend,
        invalid_task=exceptions.InvalidTaskError if is_backport else exceptions.InvalidTask,
        result_does_not_exist=exceptions.TaskResultDoesNotExist,
        normalize_json=import_module("django_tasks.utils" if is_backport else "django.utils.json").normalize_json,
    )


def _load_default() -> Api:
    for package in (BUILT_IN, BACKPORT):
        if find_spec(package):
            return _load(package)
    raise ModuleNotFoundError("ayder.client.django needs Django 6, or Django 5.2 with django-tasks 0.12", name=BUILT_IN)


DEFAULT_API = _load_default()


def api_of_task(task: Task) -> Api:
    """Return the package that declared a task."""
    return DEFAULT_API if isinstance(task, DEFAULT_API.base.Task) else _load(BACKPORT)


def api_of_backend(backend: object) -> Api:
    """Return the package that created a backend for this thread."""
    # Importing the backport patches Django, so that is left to the project.
    backends = getattr(sys.modules.get(BACKPORT), "task_backends", None)
    if backends is not None and backend in backends.all(initialized_only=True):
        return _load(BACKPORT)
    return DEFAULT_API
