"""An application's consumer, worker and pipeline, which run in the release of the current directory until they are killed.

Each copies the topic ``events`` to the topic that is named after it. If one of them ends, so does the process.
"""

import sys
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from pathlib import Path

import ayder
from ayder.client import Client


def consume(client):
    with client.topic("python-consumer").producer() as output:
        client.group("python-consumer").consume("events", lambda record: output.send(record.value), share=True, signals=False)


def work(client):
    with client.topic("python-worker").producer() as output:
        client.queue("events", "python-worker").run(lambda job: output.send(job.value), concurrency=2, lease=5, signals=False)


def pipe(client):
    client.sql_into("select n from events", into="pipeline", group="pipeline")


def main(urls):
    assert Path(ayder.__file__).parents[1] == Path.cwd(), "another release was imported"
    with ThreadPoolExecutor() as pool, Client(urls.split(","), token="dev", timeout=60) as client:
        ended, _ = wait([pool.submit(service, client) for service in (consume, work, pipe)], return_when=FIRST_COMPLETED)
        ended.pop().result()


if __name__ == "__main__":
    main(sys.argv[1])
