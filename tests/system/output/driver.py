"""Carries out a plan with the Python client, until standard input ends. See ``plans.py`` and ``ledger.py``.

The steps are written once, as coroutines. With the blocking client they never suspend, and ``run_blocking`` runs them.
"""

import contextvars
import http.client
import inspect
import itertools
import json
import os
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from ayder.client import AsyncClient, AyderError, Client, PartitionLost

DIRECTORY = Path(os.environ["PLAN_DIRECTORY"])
PLAN = json.loads((DIRECTORY / "plan.json").read_text())
LEDGER = os.open(DIRECTORY / "ledger", os.O_WRONLY | os.O_APPEND)
DRIVER = int(os.environ.setdefault("DRIVER_PID", str(os.getpid())))
IS_BLOCKING = PLAN["backend"] == "blocking"
TOO_LONG_KEY = "k" * 5000

if not IS_BLOCKING:
    import anyio

new_client = partial(Client if IS_BLOCKING else AsyncClient, token="dev")
inputs = new_client(PLAN["urls"], timeout=PLAN["timeout"])
direct = new_client(PLAN["urls"], timeout=PLAN["timeout"])
proxied = new_client(PLAN["proxy"], timeout=PLAN["proxied_timeout"])
numbers = itertools.count()
calls_of_record = Counter()
pool = ThreadPoolExecutor(8)
is_stopping = threading.Event()


class PlannedError(Exception):
    pass


def note(event, **fields):
    os.write(LEDGER, json.dumps({"event": event, "process": os.getpid(), **fields}).encode() + b"\n")


def new_id():
    return f"{os.getpid()}-{next(numbers)}"


def new_producer(name):
    traits = PLAN["producers"][name]
    topic = (proxied if traits["proxied"] else direct).topic(PLAN["output"])
    return topic.producer(linger=traits["linger"], holds_commits=traits["holds_commits"])


shared = {name: new_producer(name) for name, traits in PLAN["producers"].items() if traits["shared"]}


# -- one way to write both kinds of client --
def run_blocking(coroutine):
    try:
        coroutine.send(None)
    except StopIteration:
        return
    raise AssertionError("a step has suspended")


async def resolved(result):
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def entered(manager):
    if IS_BLOCKING:
        with manager:
            yield manager
    else:
        async with manager:
            yield manager


async def each(iterable, handle):
    if IS_BLOCKING:
        for item in iterable:
            await handle(item)
    else:
        async for item in iterable:
            await handle(item)


def as_handler(function):
    return (lambda argument: run_blocking(function(argument))) if IS_BLOCKING else function


class Sender:
    """A call or a visitor. Its methods are the steps."""

    visits = None
    """In an async program, the stream to the task that starts the visitors."""

    def __init__(self):
        self.id = new_id()
        self.own = {}
        self.open_blocks = {}
        self.resumed = threading.Event() if IS_BLOCKING else anyio.Event()

    def producer(self, name):
        """Return the producer, and its id in the ledger."""
        if name in shared:
            return shared[name], name
        if name not in self.open_blocks and name not in self.own:
            self.own[name] = (new_producer(name), new_id())
        return self.open_blocks.get(name) or self.own[name]

    async def perform(self, steps):
        for step in steps:
            try:
                await getattr(self, f"do_{step['do']}")(step)
            except AyderError:
                if not step["catch"]:
                    raise

    @asynccontextmanager
    async def noting(self, event, producer_id, **fields):
        note(event, sender=self.id, producer=producer_id, **fields)
        try:
            yield
        except AyderError as error:
            note("error", sender=self.id, code=error.code)
            raise
        note("ok", sender=self.id)

    async def do_send(self, step):
        name = step["producer"]
        producer, producer_id = self.producer(name)
        is_in_block = PLAN["producers"][name]["in_block"] if name in shared else name in self.open_blocks
        record = new_id()
        awaited = not IS_BLOCKING and not is_in_block
        async with self.noting("send", producer_id, name=name, record=record, rejected=step["rejected"], awaited=awaited):
            await resolved(producer.send(record, key=TOO_LONG_KEY if step["rejected"] else "k"))

    async def do_flush(self, step):
        producer, producer_id = self.producer(step["producer"])
        async with self.noting("flush", producer_id):
            await resolved(producer.flush())

    async def do_block(self, step):
        name = step["producer"]
        async with AsyncExitStack() as after_block, entered(new_producer(name)) as producer:
            producer_id = new_id()
            self.open_blocks[name] = (producer, producer_id)
            await self.perform(step["steps"])
            del self.open_blocks[name]
            await after_block.enter_async_context(self.noting("flush", producer_id))

    async def do_in_context(self, step):
        if IS_BLOCKING:
            pool.submit(contextvars.copy_context().run, run_blocking, self.perform(step["steps"])).result()
        else:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.perform, step["steps"])
        note("joined", sender=self.id)

    async def do_visit(self, step):
        visitor = Sender()
        if IS_BLOCKING:
            pool.submit(contextvars.Context().run, run_blocking, visitor.visit(step["steps"]))
        else:
            self.visits.send_nowait(partial(visitor.visit, step["steps"]))
        await resolved(visitor.resumed.wait())

    async def visit(self, steps):
        try:
            await self.perform(steps)
        except Exception as error:
            note("crash", error=repr(error))
        self.resumed.set()

    async def do_resume(self, _):
        self.resumed.set()

    async def do_sleep(self, step):
        await resolved((time if IS_BLOCKING else anyio).sleep(step["seconds"]))

    async def do_wait(self, step):
        while not (DIRECTORY / step["name"]).exists():
            await self.do_sleep({"seconds": 0.1})

    async def do_raise(self, _):
        raise PlannedError

    async def do_outage(self, step):
        (DIRECTORY / f"outage.{step['fault']}").touch()

    async def do_kill(self, step):
        def kill():
            note("kill")
            os.kill(os.getpid(), signal.SIGKILL)

        with suppress(FileExistsError):
            (DIRECTORY / "killed").touch(exist_ok=False)
            threading.Timer(step["seconds"], kill).start()


async def call(run, values_and_attempts, finish):
    """Run the inputs' scripts. ``finish`` adds their acknowledgement or commit to a transaction."""
    sender = Sender()
    note("begin", sender=sender.id, run=run, driver=DRIVER, inputs=[value["name"] for value, _ in values_and_attempts])
    try:
        for value, attempt in values_and_attempts:
            await sender.perform(value["scripts"][:attempt][-1])
    except (AyderError, PlannedError) as error:
        note("end", sender=sender.id, outcome="planned error" if isinstance(error, PlannedError) else "error")
        raise
    except Exception as error:
        note("crash", error=repr(error))
        raise
    note("end", sender=sender.id, outcome="returned")

    if transaction := values_and_attempts[0][0].get("transaction"):
        note("transaction", sender=sender.id)
        try:
            async with entered(inputs.transaction()) as changes:
                finish(changes)
        except AyderError as error:
            if transaction == "uncaught" or isinstance(error, PartitionLost):
                raise


async def handle_job(run, job):
    await call(run, [(job.json(), job.attempt)], lambda changes: changes.ack(job))


def handle_in_child(run, job):
    run_blocking(handle_job(run, job))


async def handle_in_block(run, job):
    with suppress(AyderError, PlannedError):
        async with entered(job):
            await handle_job(run, job)


async def handle_records(run, group, records):
    records = records if isinstance(records, list) else [records]
    values = [record.json() for record in records]
    calls_of_record.update(value["name"] for value in values)
    values_and_attempts = [(value, calls_of_record[value["name"]]) for value in values]
    await call(run, values_and_attempts, lambda changes: changes.commit(group, *records))


async def run_once(runner, run):
    kind, topic, options = runner["kind"], runner["topic"], runner["options"]
    queue = inputs.queue(topic, topic)
    if kind == "run":
        handler = partial(handle_in_child, run) if options.get("processes") else as_handler(partial(handle_job, run))
        await resolved(queue.run(handler, signals=False, **options))
    elif kind == "jobs":
        await each(queue.jobs(**options), partial(handle_in_block, run))
    elif kind == "worker":
        async with entered(queue.worker()) as worker:
            await each(worker.jobs(**options), partial(handle_in_block, run))
    else:
        retries = {} if runner["retries"] is None else {"dead_letter": f"{topic}.dead", **runner["retries"]}
        consume = getattr(inputs.group(topic), kind)
        await resolved(consume(topic, as_handler(partial(handle_records, run, topic)), signals=False, **options, **retries))


async def supervise(name):
    while not is_stopping.is_set():
        run = new_id()
        try:
            await run_once(PLAN["runners"][name], run)
            reason = "it returned"
        except Exception as error:
            reason = repr(error)
        if not is_stopping.is_set():
            note("exit", runner=name, run=run, reason=reason)


def watch_for_stalls():
    """Note when this process or the node has been paused for so long that a lease may have run out."""
    with closing(http.client.HTTPConnection(urlsplit(PLAN["urls"][0]).netloc)) as node:
        last = time.monotonic()
        while True:
            time.sleep(0.5)
            with suppress(OSError, http.client.HTTPException):
                node.request("GET", "/health")
                node.getresponse().read()
            last, previous = time.monotonic(), last
            if last - previous > PLAN["stall_s"]:
                note("stall")


@asynccontextmanager
async def producing():
    """Open the blocks of the shared producers, and store all remaining records at the end."""
    async with AsyncExitStack() as on_exit:
        for name, producer in shared.items():
            on_exit.enter_context(suppress(AyderError))
            if PLAN["producers"][name]["in_block"]:
                await on_exit.enter_async_context(entered(producer))
        yield
    for client in (direct, proxied):
        with suppress(AyderError):
            await resolved(client.close())


async def main_blocking():
    async with producing():
        threads = [threading.Thread(target=run_blocking, args=[supervise(name)]) for name in PLAN["runners"]]
        for thread in threads:
            thread.start()
        sys.stdin.read()
        is_stopping.set()
        inputs.close()
        for thread in threads:
            thread.join()
        pool.shutdown()


async def start_visitors(visits):
    async with visits, anyio.create_task_group() as visitors:
        async for visit in visits:
            visitors.start_soon(visit)


async def main_async():
    Sender.visits, visits = anyio.create_memory_object_stream(1000)
    async with producing(), anyio.create_task_group() as tasks:
        tasks.start_soon(start_visitors, visits)
        async with Sender.visits, anyio.create_task_group() as runners:
            for name in PLAN["runners"]:
                runners.start_soon(supervise, name)
            await anyio.to_thread.run_sync(sys.stdin.read)
            is_stopping.set()
            await inputs.close()


if PLAN["stall_s"]:
    threading.Thread(target=watch_for_stalls, daemon=True).start()

if __name__ == "__main__":
    if IS_BLOCKING:
        run_blocking(main_blocking())
    else:
        anyio.run(main_async, backend=PLAN["backend"])
