"""The application for Celery's worker. As a program, it is the producer."""

from celery import Celery

from bench.workers.common import ADDRESS, KEEPS_RESULTS, QUEUE, mark_done, run_producer

app = Celery(broker=ADDRESS, backend=ADDRESS if KEEPS_RESULTS else None)
app.conf.task_default_queue = QUEUE
app.conf.task_acks_late = True  # as in the other systems, a job is acknowledged only after it has run
task = app.task(mark_done, name="mark_done", ignore_result=not KEEPS_RESULTS)

if __name__ == "__main__":
    run_producer(task.delay)
