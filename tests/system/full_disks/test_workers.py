"""What a full disk does to each kind of job, with the workers of this and of earlier releases.

All rows of a table run at once, on one real disk. Their handlers are in ``programs/``. Leases that expire, transactions and SQS
need no worker of ours, and are in ``broker/queues/restrictions/test_space_guard.py``.
"""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from ayder.cli.exit_codes import UNKNOWN
from ayder.client import AyderError, Client
from ayder.client.tasks import Tasks
from ayder.config.loading import token_hash
from tests.cli.conftest import cli  # noqa: F401 - a fixture
from tests.support.releases import ROOT, old_code, released_source
from tests.support.server import Server
from tests.support.small_disks import mounted
from tests.support.waiting import HANG_S, wait_for
from tests.system.javascript.programs import installed

pytestmark = pytest.mark.slow

PROGRAMS = Path(__file__).parent / "programs"
JOBS = 8
MAX_ATTEMPTS = 2
NONE = range(1)
ONE = range(1, 2)
SOME = range(1, JOBS)


class Row(NamedTuple):
    on_full_disk: str
    """The queue ``drains``, ``probes`` without using attempts, ``uses attempts`` slowly, or ``stops``."""
    lost: range
    """How many jobs are dead or lack their result, after there is space again."""
    doctor_names: str = ""


EVERY_RELEASE = {
    "own_token": Row("drains", NONE),
    "passing_failure": Row("drains", NONE),
    "other_reason": Row("drains", ONE),
    "no_reason": Row("probes", NONE, doctor_names="job"),
    "writes": Row("probes", NONE),
    "no_dead_letters": Row("probes", NONE),
}
TABLES = {
    "current": EVERY_RELEASE
    | {
        "misleading_reason": Row("drains", ONE),
        "wraps_error": Row("probes", NONE),
        "in_child_process": Row("probes", NONE),
        "retries_itself": Row("probes", NONE),
        "task_writes": Row("probes", NONE),
        "task_result": Row("stops", NONE),
        "task_worker_stops": Row("stops", NONE),
        "program_writes": Row("probes", NONE),
        "program_hides_cause": Row("uses attempts", SOME, doctor_names="job"),
    },
    "JavaScript": {"js_wraps_error": Row("probes", NONE), "js_misleading_reason": Row("drains", ONE)},
}
BEGIN = 'until [ -e "$TEST_DIRECTORY/filled" ]; do sleep 0.1; done; printf . >> "$TEST_DIRECTORY/$AYDER_TOPIC.runs"'
PRODUCE = f"printf %100000s x | {shlex.quote(sys.executable)} -m ayder produce logs --timeout 1500ms"
SCRIPTS = {
    "program_writes": f"{BEGIN}; while :; do {PRODUCE}; status=$?; [ $status = {UNKNOWN} ] || exit $status; done",
    "program_hides_cause": f"{BEGIN}; {PRODUCE} || exit 1",
}


class Site:
    """A node on a small disk, with a backlog and a worker for each row."""

    def __init__(self, directory, on_exit, rows, node_release=None):
        self.directory = directory
        self.on_exit = on_exit
        self.rows = rows
        self.results = {}
        self.task_workers = {}
        self.disk = directory / "disk"
        on_exit.enter_context(mounted([self.disk], "48m"))

        tokens = ",".join(f'{{name="{name}",sha256="{token_hash(name)}",scopes=["*"]}}' for name in ("dev", *rows))
        sizes = {"storage__segment_bytes": 1 << 20, "storage__segment_blocks": 10_000, "storage__reserve_bytes": 4 << 20}
        server = on_exit.enter_context(Server(directory / "node", auth__tokens=f"[{tokens}]", logging__level="info", **sizes))
        server.data = self.disk / "data"
        command = node_release and [sys.executable, "-c", old_code(self.source_of(node_release))]
        self.url = server.start(command=command)
        self.client = on_exit.enter_context(Client(self.url, token="dev", timeout=HANG_S))
        self.client.topic("logs").create(1)
        self.queues = {row: self._create_tasks(row) if row.startswith("task_") else self._create_jobs(row) for row in rows}

    def source_of(self, release):
        if release in ("current", "JavaScript"):
            return ROOT
        (self.directory / release).mkdir()
        return released_source(release, self.directory / release)

    def _create_jobs(self, row):
        self.client.topic(row).create(1)
        for _ in range(JOBS):
            self.client.topic(row).send("{}")
        settings = {} if row == "no_dead_letters" else {"max_attempts": MAX_ATTEMPTS, "dead_letter": "dead"}
        self.client.api("PUT", f"/broker/queue/{row}/q", json.dumps({"backoff_ms": [1], **settings}))
        return self.client.queue(row, "q")

    def _create_tasks(self, row):
        tasks = Tasks(row, client=self.client)
        task = tasks.task(name="run")(lambda: None)
        tasks.deploy()
        self.results[row] = [task.enqueue() for _ in range(JOBS)]
        return tasks.store.queue("default")

    def start_workers(self, release):
        self.source = self.source_of(release)
        for row in self.results:
            self.start_task_worker(row)
        for row in SCRIPTS.keys() & self.rows:
            self._spawn(row, sys.executable, "-m", "ayder", "work", row, "q", "--lease", "10m", "--", "sh", "-c", SCRIPTS[row])
        if rows := [row for row in self.rows if row.startswith("js_")]:
            self._spawn("javascript", installed("node"), PROGRAMS / "disk_workers.mjs", *rows)
        if rows := [row for row in self.rows if not row.startswith(("task_", "program_", "js_"))]:
            self._spawn("python", sys.executable, PROGRAMS / "disk_workers.py", *rows)
        wait_for(lambda: all(queue.info()["in_flight"] for queue in self.queues.values()), self.logs, interval=0.2)

    def start_task_worker(self, row):
        options = ("--concurrency", "1", "--threads", "--grace", "0")
        self.task_workers[row] = self._spawn(
            row, sys.executable, "-m", "ayder.client.tasks", "worker", "disk_workers:tasks", *options
        )

    def _spawn(self, token, *command):
        variables = {"AYDER_URL": self.url, "AYDER_TOKEN": token, "TEST_DIRECTORY": str(self.directory)}
        environment = os.environ | variables | {"PYTHONPATH": f"{self.source}:{PROGRAMS}"}
        with (self.directory / f"{token}.log").open("a") as log:
            process = subprocess.Popen(command, cwd=self.source, env=environment, stdout=log, stderr=log)
        self.on_exit.callback(process.wait)
        self.on_exit.callback(process.kill)
        return process

    def logs(self):
        return "\n".join(f"{path.name}: {path.read_text()[-600:]}" for path in self.directory.glob("*.log"))

    def fill(self):
        subprocess.run(["dd", "if=/dev/zero", f"of={self.disk}/other", "bs=4096"], capture_output=True, check=False)
        with Client(self.url, token="dev", timeout=0.5) as producer:

            def is_rejected():
                try:
                    producer.topic("logs").send(os.urandom(20_000))
                except AyderError as error:
                    return error.code == "storage_full"
                return False

            wait_for(is_rejected, interval=0)
        (self.directory / "filled").touch()

    def free(self):
        (self.disk / "other").unlink()

    def runs(self, row):
        with suppress(FileNotFoundError):
            return (self.directory / f"{row}.runs").stat().st_size
        return 0

    def has_drained(self, row):
        info = self.queues[row].info()
        return info["ready"] + info["in_flight"] + info["delayed"] == 0

    def shows(self, row, behaviour):
        if behaviour == "drains":
            return self.has_drained(row)
        info = self.queues[row].info()
        waits = [problem["message"] for problem in info.get("problems", ()) if problem["kind"] == "waiting_for_space"]
        if not waits:
            return False
        if behaviour == "stops":
            return "a job succeeds" not in waits[0]
        return info["dead"] > 0 if behaviour == "uses attempts" else self.runs(row) > MAX_ATTEMPTS

    def wait_until(self, row, behaviour):
        def complaint():
            return f"{row} never {behaviour}: {self.runs(row)} runs, {self.queues[row].info()}\n{self.logs()}"

        wait_for(lambda: self.shows(row, behaviour), complaint, interval=0.2)

    def lost(self, row):
        if row in self.results:
            return sum(result.state() != "succeeded" for result in self.results[row])
        return self.queues[row].info()["dead"]


def finding_about(row, site, cli):  # noqa: F811
    (finding,) = [one for one in cli("doctor", "--json", "-s", site.url).documents if f" on {row} waits" in one["text"]]
    return finding


@pytest.mark.parametrize("release", TABLES)
def test_each_kind_of_job_on_a_full_disk(tmp_path, cli, release):  # noqa: F811
    table = TABLES[release]
    with ExitStack() as on_exit:
        site = Site(tmp_path, on_exit, list(table))
        site.start_workers(release)
        site.fill()
        for row, expected in table.items():
            site.wait_until(row, expected.on_full_disk)
            if expected.doctor_names:
                name = f"{row}-worker" if expected.doctor_names == "worker" else "job 0:"
                assert name in finding_about(row, site, cli)["text"]

        if "no_reason" in table:  # the doctor's advice lets the other jobs finish while the disk is still full
            advice = finding_about("no_reason", site, cli)["mend"]
            for action in ("cancel", "resume"):
                words = re.search(f"`ayder (queue {action} .*?)`", advice)[1].split()
                wait_for(lambda words=words: cli(*words, "-s", site.url).code == 0)  # a probe may hold the job
            site.wait_until("no_reason", "drains")
        if "task_worker_stops" in table:
            site.task_workers["task_worker_stops"].terminate()
            site.task_workers["task_worker_stops"].wait(HANG_S)
            has_said_so = "will run again" in (tmp_path / "task_worker_stops.log").read_text()
            assert has_said_so == (release == "current")
        if table.get("misleading_reason") == Row("probes", NONE):
            wait_for(lambda: cli("queue", "cancel", "misleading_reason", "q", "0:0", "-s", site.url).code == 0)

        site.free()
        if "task_worker_stops" in table:
            site.start_task_worker("task_worker_stops")
        for row in table:
            site.wait_until(row, "drains")
        assert {row: site.lost(row) for row in table if site.lost(row) not in table[row].lost} == {}
