"""An application of tasks, and a way to run it in a process of the previous release or of this checkout."""

import json
import os
import runpy
import subprocess
import sys
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

import ayder
from ayder.client import Client
from ayder.client.tasks import TaskFailed, Tasks, current_job

MODULE = "tests.system.differential.task_application"
tasks = None
"""What the commands load. ``Application.declare`` replaces it."""


def note_run(value):
    tasks.client.topic(f"{tasks.name}-runs").send({"value": value}, partition=0)


def echo(value):
    note_run(value)
    return value


def annotated(value: int, unit: str = "kg") -> list[int]:
    return [value, unit]


def fail(value):
    note_run(current_job().attempt)
    raise ValueError(value)


def tick():
    note_run("tick")


class Application:
    """The operations that a test can call through ``Remote``."""

    def __init__(self, client):
        self._client = client
        self._declared = {}

    def declare(self, name, every=None):
        global tasks
        tasks = Tasks(name, self._client)
        self._declared = {
            "echo": tasks.task(name="echo")(echo),
            "plain": tasks.task(name="plain", keep_result=0)(note_run),
            "annotated": tasks.task(name="annotated")(annotated),
            "fail": tasks.task(name="fail", max_attempts=2, backoff=[3600])(fail),
            "tick": tasks.task(name="tick", every=every)(tick),
        }

    def deploy(self):
        tasks.deploy()

    def enqueue(self, task, value, **options):
        return self._declared[task].using(**options).enqueue(value).id

    def state(self, result_id):
        return tasks.result(result_id).state()

    def get(self, result_id):
        try:
            return tasks.result(result_id).get()
        except TaskFailed as failure:
            return [failure.state, failure.reason]

    def cancel(self, result_id):
        return tasks.result(result_id).cancel()

    def drain(self):
        sys.argv = ["tasks", "worker", "__main__:tasks", "--threads", "--drain"]
        try:
            runpy.run_module("ayder.client.tasks", run_name="__main__")
        except SystemExit as stop:
            if stop.code:
                raise


class Remote:
    """Calls the methods of an ``Application`` in another process."""

    def __init__(self, process):
        self._process = process

    def __getattr__(self, method):
        def call(*arguments, **options):
            print(json.dumps([method, arguments, options]), file=self._process.stdin, flush=True)
            response = self._process.stdout.readline()
            assert response, f"the application exited during {method}"
            return json.loads(response)

        return call


@contextmanager
def application_in(source, url):
    """Run the application with the ``ayder`` package in the directory ``source``."""
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3])}
    command = [sys.executable, "-m", MODULE, url]
    with subprocess.Popen(
        command, cwd=source, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield Remote(process)
        finally:
            process.kill()


def main(url):
    assert Path(ayder.__file__).parents[1] == Path.cwd(), "another release was imported"
    application = Application(Client(url.split(","), token="dev", timeout=60))
    for method, arguments, options in map(json.loads, sys.stdin):
        with redirect_stdout(sys.stderr):
            result = getattr(application, method)(*arguments, **options)
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
