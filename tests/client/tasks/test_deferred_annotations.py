"""From Python 3.14 on, an annotation without quotes may name a class that is defined later, or only for type checkers.

Earlier versions run the same source with ``from __future__ import annotations``, which must give the same results.
"""

import sys
from types import ModuleType

import pytest

from tests.client.tasks.workers import drain

SOURCE = """
import functools, json
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

def logged(function):
    @functools.wraps(function)
    def wrapper(*args: Sequence, **kwargs):
        return function(*args, **kwargs)
    return wrapper

@tasks.task(name="report")
def report(task: str, args: Sequence, kwargs: dict, reason: str) -> None: ...

@tasks.task(name="plain", on_failure=report)
def plain(names: Sequence[str], decoder: json.OnlyInStubs = None) -> Sequence[str]:
    return names

@tasks.task(name="decorated")
@logged
def decorated(names: Sequence[str]):
    return names

@tasks.task(name="periodic", every=86400)
def periodic(names: Sequence[str] = ()): ...

@tasks.task(name="typed", typed=True)
def typed(order: Order) -> Order:
    return Order(order.items * 2)

@tasks.task(name="unresolvable", typed=True)
def unresolvable(names: Sequence[str]): ...

@tasks.workflow(name="workflow")
def workflow(names: Sequence[str]) -> Sequence[str]:
    return plain.enqueue(names).get() + typed.enqueue(Order(names)).get().items

@dataclass
class Order:
    items: list[str]
"""


@pytest.fixture
def app(tasks, monkeypatch):
    module = ModuleType("deferred_app")
    module.tasks = tasks
    monkeypatch.setitem(sys.modules, module.__name__, module)
    future_import = "" if sys.version_info >= (3, 14) else "from __future__ import annotations"
    exec(future_import + SOURCE, vars(module))
    return module


def test_every_kind_of_task_runs(app, tasks):
    tasks.deploy()
    results = [task.enqueue(["tea"]) for task in (app.plain, app.decorated, app.workflow)]
    order = app.typed.enqueue(app.Order(["tea"]))
    drain(tasks)
    assert [result.get(0) for result in results] == [["tea"], ["tea"], ["tea"] * 3]
    assert order.get(0) == app.Order(["tea", "tea"])


def test_wrong_calls_are_still_rejected(app, tasks):
    with tasks.eager():
        with pytest.raises(TypeError, match="do not fit"):
            app.plain.enqueue()
        with pytest.raises(TypeError, match="cannot be resolved"):
            app.unresolvable.enqueue(["tea"])
