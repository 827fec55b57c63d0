"""The application for the worker command of ``ayder.client.tasks``."""

from ayder.client import Client
from ayder.client.tasks import Tasks
from bench.workers.common import ADDRESS, KEEPS_RESULTS, QUEUE, mark_done

tasks = Tasks(QUEUE, Client(ADDRESS, token="dev"))
tasks.task(mark_done, name="mark_done", keep_result=3600 if KEEPS_RESULTS else 0)
