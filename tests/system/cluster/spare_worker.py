"""A worker that always asks for spare jobs, loses some responses, and keeps a ledger: ``python -m … KIND LEDGER``.

Each line of the ledger is an event and the numbers of its jobs:

* ``spare``: they were in a response with spare jobs, and ``lost`` if the worker then dropped that response.
* ``started``: a handler began. Its second number is the attempt.
* ``acked``: a node has confirmed their acknowledgement.
"""

import asyncio
import json
import os
import signal
import sys
from functools import cache
from random import Random
from urllib.parse import parse_qs, urlsplit

from ayder.client import AsyncClient, Client
from ayder.client.requests.plans import Broken
from ayder.client.tasks import Tasks, current_job
from ayder.client.tasks.worker import WorkerOptions, run_worker
from ayder.client.transport.async_transport import AsyncTransport
from ayder.client.transport.blocking_transport import BlockingTransport
from ayder.client.workers import spare_jobs

KINDS = ("threads", "asyncio", "processes", "tasks")
JOBS_PER_ROUND = 600
FATAL_JOB = 200
"""In each round, the first attempt of this job kills its worker, unless that attempt is lost."""
_LOSS_RATE = 0.15
_draw = Random(0)


def note(event, *numbers):
    with open(sys.argv[2], "a") as ledger:
        ledger.write(" ".join([event, *map(str, numbers)]) + "\n")


def offsets_of(receipts):
    return [int(receipt[:16], 16) for receipt in receipts]


def inspect(exchange, reply):
    """Note what a response says, and raise ``Broken`` to lose it."""
    url = urlsplit(exchange.url)
    action = url.path.rpartition("/")[2]
    if reply.status != 200 or action not in ("receive", "ack", "release", "transaction"):
        return
    is_lost = _draw.random() < _LOSS_RATE
    if action == "receive":
        jobs = reply.json()["messages"]
        if len(jobs) <= int(parse_qs(url.query)["limit"][0]):
            return
        is_lost &= all(job["offset"] % JOBS_PER_ROUND != FATAL_JOB for job in jobs)
        note("lost" if is_lost else "spare", *(job["offset"] for job in jobs))
    elif action != "release" and not reply.json().get("refused"):
        body = json.loads(exchange.body)
        receipts = body["receipts"] if action == "ack" else body["operations"][-1].get("ack", {}).get("receipts", [])
        note("acked", *offsets_of(receipts))
    if is_lost:
        raise Broken("the response was lost")


def lose_responses():
    def exchange(transport, request, send=BlockingTransport.exchange):
        inspect(request, reply := send(transport, request))
        return reply

    async def async_exchange(transport, request, send=AsyncTransport.exchange):
        inspect(request, reply := await send(transport, request))
        return reply

    BlockingTransport.exchange = exchange
    AsyncTransport.exchange = async_exchange


@cache
def producer():
    return Client().topic(f"{sys.argv[1]}.out").producer()


def handle(job):
    number = job.record.offset
    note("started", number, job.attempt)
    if number % JOBS_PER_ROUND == FATAL_JOB and job.attempt == 1:
        os.kill(int(os.environ["WORKER_PID"]), signal.SIGKILL)
    if number % 3 == 0:
        producer().send(number)
    return number


def application(client):
    tasks = Tasks("tasks", client)
    tasks.task(lambda: handle(current_job()), name="job")
    return tasks


async def run_async():
    async def handle_async(job):
        handle(job)

    async with AsyncClient() as client:
        await client.queue("asyncio", "workers").run(handle_async, concurrency=3, lease=spare_jobs.MIN_LEASE_S)


def main(kind):
    os.environ["WORKER_PID"] = str(os.getpid())
    spare_jobs.WORK_S = 1e6
    spare_jobs.MAX_SPARE = 32
    lose_responses()
    lease = spare_jobs.MIN_LEASE_S
    if kind == "asyncio":
        asyncio.run(run_async())
    elif kind == "tasks":
        tasks = application(Client())
        run_worker(lambda: tasks.store, [], WorkerOptions(2, processes=False, lease=lease, statistics=False))
    else:
        Client().queue(kind, "workers").run(handle, concurrency=2, lease=lease, processes=kind == "processes")


if __name__ == "__main__":
    main(sys.argv[1])
