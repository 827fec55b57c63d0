"""The application for Celery's worker. As a program, it is the producer."""

from celery import Celery, chain, chord

from bench.workers.common import ADDRESS, KEEPS_RESULTS, QUEUE, WORKFLOW_TIMEOUT_S, mark_done, run_producer

app = Celery(broker=ADDRESS, backend=ADDRESS if KEEPS_RESULTS else None)
app.conf.task_default_queue = QUEUE
app.conf.task_acks_late = True  # as in the other systems, a job is acknowledged only after it has run
task = app.task(mark_done, name="mark_done", ignore_result=not KEEPS_RESULTS)


@app.task(name="increment")
def increment(number: int) -> int:
    return number + 1


@app.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


def run_workflow(shape: str, steps: int) -> int:
    if shape == "chain":
        workflow = chain(increment.s(0), *(increment.s() for _ in range(steps - 1)))
    else:
        workflow = chord([increment.s(number) for number in range(steps)], total.s())
    return workflow.delay().get(timeout=WORKFLOW_TIMEOUT_S)


if __name__ == "__main__":
    run_producer(task.delay, run_workflow)
