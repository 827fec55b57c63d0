"""Type checkers see the arguments and the result of a task."""

import subprocess
import sys

import pytest

from tests.system.docs.pages import ROOT

PROGRAM = """
from typing import assert_type
from ayder.client.tasks import Result, Tasks

tasks = Tasks("shop")

@tasks.task
def add(a: int, b: int = 0) -> int: return a + b

@tasks.task(queue="mail", backoff=[1, 2.5], retry_on=OSError)
def send(to: str) -> None: ...

@tasks.task
async def fetch(url: str) -> str: return url

@tasks.task(timeout=5)
async def count(*, words: list[str]) -> int: return len(words)

@tasks.workflow
def total(count: int) -> int: return sum(part.get() for part in [add.enqueue(n) for n in range(count)])

async def main() -> None:
    assert_type(add(1), int)
    assert_type(add.enqueue(1, b=2), Result[int])
    assert_type(add.using(delay=5, unique="a").enqueue(1).get(), int)
    assert_type(send.enqueue("ann"), Result[None])
    assert_type(await fetch("u"), str)
    assert_type(fetch.enqueue("u").get(), str)
    assert_type(await (await count.using(priority=1).aenqueue(words=[])).aget(), int)

    assert_type(total.enqueue(3).get(), int)

    total.enqueue("3")  # wrong
    add.enqueue("1")  # wrong
    add.enqueue()  # wrong
    add.using(priority=1).enqueue(1, c=2)  # wrong
    add.using(unique=5)  # wrong
    send.enqueue(to=1)  # wrong
    await fetch.aenqueue(1)  # wrong
    count.enqueue(["a"])  # wrong
    add.enqueue(1).get().upper()  # wrong
    tasks.task(retries=3)  # wrong
"""


@pytest.mark.slow
def test_mypy_reports_exactly_the_wrong_calls():
    flags = ["--config-file=", "--strict", "--follow-imports=silent", "--no-error-summary"]
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *flags, "-c", PROGRAM], cwd=ROOT, capture_output=True, text=True, timeout=300
    )
    reported = {int(line.split(":")[1]) for line in done.stdout.splitlines() if "error:" in line}
    wrong = {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}
    assert reported == wrong, done.stdout + done.stderr
