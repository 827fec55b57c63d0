"""The application of ``with_tasks.py``, with workflows. As a program, it runs them."""

import time

from bench.workers.common import WORKFLOW_TIMEOUT_S, run_producer
from bench.workers.with_tasks import tasks


@tasks.task(name="increment")
def increment(number: int) -> int:
    return number + 1


@tasks.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


@tasks.workflow(name="chain")
def chain(steps: int) -> int:
    number = 0
    for _ in range(steps):
        number = increment.enqueue(number).get()
    return number


@tasks.workflow(name="chord")
def chord(steps: int) -> int:
    parts = [increment.enqueue(number) for number in range(steps)]
    return total.enqueue([part.get() for part in parts]).get()


@tasks.workflow(name="fan_out")
def fan_out(steps: int) -> int:
    parts = [increment.enqueue(number) for number in range(steps)]
    return sum(part.get() for part in parts)


@tasks.task(name="slow_increment")
def slow_increment(number: int) -> int:
    time.sleep(0.1)
    return number + 1


@tasks.workflow(name="slow_chain")
def slow_chain(steps: int) -> int:
    number = 0
    for _ in range(steps):
        number = slow_increment.enqueue(number).get()
    return number


def run_workflow(shape: str, steps: int) -> int:
    if shape == "calls":
        return sum(increment.enqueue(0).get(timeout=WORKFLOW_TIMEOUT_S) for _ in range(steps))
    workflow = {"chain": chain, "slow_chain": slow_chain, "chord": chord, "fan_out": fan_out}[shape]
    return workflow.enqueue(steps).get(timeout=WORKFLOW_TIMEOUT_S)


if __name__ == "__main__":
    run_producer(run_workflow=run_workflow)
