"""Declaring tasks: names, decorators and pickling. These tests need no node."""

import copy
import functools
import pickle
import subprocess
import sys
from datetime import date

import pytest

from ayder.client.tasks import Tasks, current_job
from tests.client.tasks import application
from tests.system.docs.pages import ROOT


@pytest.fixture
def tasks():
    return Tasks("declared", eager=True)


def receipt():
    return "receipt"


def refund():
    return "refund"


async def async_generator():
    yield


def without_wraps(function):
    return lambda: function()


def with_session(function):
    return functools.wraps(function)(lambda *args, **kwargs: function("session", *args, **kwargs))


class ClassDecorator:
    def __init__(self, function):
        self.function = function

    def __call__(self):
        return self.function()


class SlottedDecorator:
    __slots__ = ("function", "unset")
    __init__ = ClassDecorator.__init__
    __call__ = ClassDecorator.__call__


DECORATORS = {
    "none": lambda function: function,
    "without wraps": without_wraps,
    "two": lambda function: without_wraps(without_wraps(function)),
    "cache outside": lambda function: functools.cache(without_wraps(function)),
    "cache inside": lambda function: without_wraps(functools.cache(function)),
    "partial": functools.partial,
    "class": ClassDecorator,
    "class with slots": SlottedDecorator,
    "class inside": lambda function: without_wraps(ClassDecorator(function)),
    "two classes": lambda function: ClassDecorator(ClassDecorator(function)),
}


@pytest.mark.parametrize("decorate", DECORATORS.values(), ids=DECORATORS)
def test_a_name_can_be_declared_again_but_not_for_another_function(tasks, decorate):
    tasks.task(name="send")(decorate(receipt))
    tasks.task(name="send")(decorate(receipt))
    with pytest.raises(ValueError, match=r"receipt already has the task name send.*refund"):
        tasks.task(name="send")(decorate(refund))


def test_methods_of_two_classes_cannot_share_the_default_name(tasks):
    class Receipt:
        def run(self): ...

    class Refund:
        def run(self): ...

    tasks.task(Receipt.run)
    with pytest.raises(ValueError, match="already has"):
        tasks.task(Refund.run)


def test_a_factory_replaces_its_task_without_evaluating_lazy_objects(tasks):
    class Lazy:
        def __getattribute__(self, name):
            raise AssertionError(name)

        def __call__(self): ...

        @property
        def __dict__(self):
            raise AssertionError("__dict__")

    def declare(value, lazy):
        @tasks.task
        def recursive(depth):
            return [lazy, recursive] if depth else value

        return recursive

    first = declare(1, Lazy())
    declare(2, Lazy())
    assert tasks.workflow(lambda: first.enqueue(0).get()).enqueue().get() == 2


@pytest.mark.parametrize(("args", "kwargs"), [((7,), {}), ((), {"order": 7})])
def test_a_decorator_can_supply_an_argument(tasks, args, kwargs):
    bill = tasks.task(with_session(lambda session, order: [session, order]))
    assert bill.enqueue(*args, **kwargs).get() == ["session", 7]


@pytest.mark.parametrize(
    ("decorate", "args", "kwargs"), [(with_session, (1, 2, 3), {}), (with_session, (), {"other": 1}), (copy.copy, (1,), {})]
)
def test_other_arguments_still_have_to_fit(tasks, decorate, args, kwargs):
    task = tasks.task(decorate(lambda session, order: None))
    task.enqueue(1, order=2) if decorate is copy.copy else task.enqueue(order=2)
    for _ in range(2):
        with pytest.raises(TypeError, match="do not fit"):
            task.enqueue(*args, **kwargs)


def test_a_typed_task_whose_decorator_supplies_an_argument_takes_keywords(tasks):
    @tasks.task(typed=True)
    @with_session
    def days(session: str, start: date, **ends: date) -> int:
        return (ends["end"] - start).days

    assert days.enqueue(start=date(2030, 1, 1), end=date(2030, 1, 3)).get() == 2
    with pytest.raises(TypeError, match="by keyword"):
        days.enqueue("2030-01-01")


@pytest.mark.sampled
@pytest.mark.parametrize(
    "declare",
    [
        lambda tasks, function: tasks.workflow(function),
        lambda tasks, function: tasks.workflow(receipt, expires=0.5),
        lambda tasks, function: tasks.task(function, soft_timeout=1),
        lambda tasks, function: tasks.task(lambda: (yield)),
        lambda tasks, function: tasks.task(async_generator),
        lambda tasks, function: tasks.task(receipt, max_attempts=2.5),
        lambda tasks, function: tasks.around(None),
        lambda tasks, function: tasks.around(function),
        lambda tasks, function: tasks.around(lambda job: (yield)),
        lambda tasks, function: tasks.task(receipt, on_failure=tasks.task(refund)),
        lambda tasks, function: tasks.task(receipt, on_failure=tasks.task(function).using(delay=1)),
        lambda tasks, function: tasks.task(receipt, on_failure=Tasks("other").task(function)),
        lambda tasks, function: Tasks("other", eager="false"),
    ],
)
def test_invalid_declarations_are_rejected(tasks, declare):
    async def function(*arguments): ...

    with pytest.raises((TypeError, ValueError)):
        declare(tasks, function)


def test_eager_mode_outlasts_a_block_and_keeps_the_newest_results(tasks, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.eager.MAX_RESULTS", 1)
    task = tasks.task(lambda: tasks.set_progress((1, 2)))
    with tasks.eager():
        old = task.enqueue()
    assert tasks.result(task.enqueue().id).progress() == [1, 2]
    with pytest.raises(KeyError):
        tasks.result(old.id)


def test_a_pickled_task_keeps_its_options(tasks):
    task = tasks.task(without_wraps(lambda: current_job().key.decode()))
    assert pickle.loads(pickle.dumps(task.using(key="ann"))).enqueue().get() == "ann"


@pytest.mark.slow
def test_another_process_imports_a_pickled_task():
    program = "import pickle, sys; print(pickle.load(sys.stdin.buffer).name)"
    printed = subprocess.check_output([sys.executable, "-c", program], input=pickle.dumps(application.fail), cwd=ROOT)
    assert printed.decode().strip() == application.fail.name


def test_a_pickled_task_that_is_no_longer_declared_is_named():
    pickled = pickle.dumps(application.fail)
    with pytest.raises(pickle.UnpicklingError, match=r"task \S*gone"):
        pickle.loads(pickled.replace(b"fail", b"gone"))


def test_a_task_can_come_from_a_module_that_was_not_imported(tasks):
    def send(): ...

    send.__module__ = "plugins.mail"
    assert tasks.task(send).name == "plugins.mail.send"


def test_a_name_in_place_of_the_function_gets_a_hint(tasks):
    with pytest.raises(TypeError, match="write name='charge'"):
        tasks.task("charge")
