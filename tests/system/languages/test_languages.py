"""The Node and Go examples, and clients generated from the OpenAPI document, are built and run against three nodes."""

import base64
import contextlib
import http.server
import json
import os
import re
import shutil
import subprocess
import threading
import uuid
from pathlib import Path

import pytest

from ayder.http.routes import table
from release.npm_package import pack
from tests.support.coalescing import coalesced_share
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster
from tests.system.docs.pages import DOCS, ROOT, text_of
from tests.system.javascript.programs import HERE, LIMIT_S, installed, run

pytestmark = pytest.mark.slow
EXAMPLES = ROOT / "examples"
only_node = pytest.mark.parametrize("commands", ["node"], indirect=True)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    settings = {"topics__default_partitions": 1, "http__workers": 0, "cluster__forward": "true"}
    with Cluster(tmp_path_factory.mktemp("cluster"), **settings) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    for name in set(shared_cluster.names) - set(shared_cluster.running):
        shared_cluster.start(name)
    shared_cluster.wait_founded()
    return shared_cluster


def urls(cluster):
    """Return the URLs of the running nodes, with the leader's last."""
    leader = cluster.wait_leader()
    return [f"http://127.0.0.1:{cluster.client_ports[name]}" for name in sorted(cluster.running, key=leader.__eq__)]


def call(cluster, method, target, body=b""):
    return cluster.client(cluster.wait_leader()).request(method, target, body).json


def stored(cluster, topic):
    page = call(cluster, "GET", f"/broker/topics/{topic}/records?encoding=b64&limit=1000")
    return [base64.b64decode(record["value_b64"]) for record in page["messages"]]


def first_job(cluster, topic):
    return call(cluster, "GET", f"/broker/queue/{topic}/g/jobs/0/0")


@pytest.fixture
def topic(cluster):
    name = uuid.uuid4().hex
    assert call(cluster, "POST", "/broker/topics", json.dumps({"name": name}).encode())["ok"]
    return name


@pytest.fixture(scope="module", params=["node", "go"])
def commands(request, tmp_path_factory):
    """The commands that start one language's producer, and Node's worker. ``test_plain_workers.py`` runs the worker in Go."""
    node = {name: [installed("node"), EXAMPLES / "node" / f"{name}.mjs"] for name in ("producer", "worker")}
    if request.param == "node":
        return node
    tool, source = installed("go"), EXAMPLES / "go"
    built = tmp_path_factory.mktemp("go")
    assert run("gofmt", "-d", source) == ""
    run(tool, "vet", "./...", cwd=source)
    run(tool, "build", "-buildvcs=false", "-o", built, "./producer", cwd=source)
    return node | {"producer": [built / "producer"]}


@pytest.fixture
def start(commands, cluster):
    """A function that starts a program. By default, the program tries a follower first."""
    with contextlib.ExitStack() as stack:

        def started(name, *arguments, **variables):
            env = os.environ | {"AYDER_URL": ",".join(urls(cluster)), "AYDER_TOKEN": "dev"} | variables
            pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            process = stack.enter_context(subprocess.Popen([*commands[name], *arguments], env=env, bufsize=0, **pipes))
            stack.callback(process.kill)
            return process

        yield started


def output(process, text=b""):
    printed, errors = process.communicate(text, timeout=LIMIT_S)
    assert process.returncode == 0, errors
    return printed


def wait_until_working(worker):
    """Only the worker can tell: the queue shows a job as leased while the response is still on its way."""
    assert any(b"job started" in line for line in worker.stderr)


def test_every_record_is_stored_once_and_processed_despite_a_failover(cluster, start, topic):
    values = [b"%d \x00\xff" % number for number in range(100)]
    leader_first = ",".join(reversed(urls(cluster)))
    workers = [start("worker", topic, "g", LEASE_MS="3000", **where) for where in ({}, {"AYDER_URL": leader_first})]
    producer, leader = start("producer", topic, AYDER_URL=leader_first), cluster.wait_leader()
    producer.stdin.write(b"\n".join(values))  # the last line is incomplete, so it cannot be sent before the failover
    wait_for(lambda: first_job(cluster, topic).get("state") == "finished")
    cluster.kill(leader)
    assert output(producer).splitlines() == [b"partition 0, offset %d" % offset for offset in range(100)]
    assert stored(cluster, topic) == values
    wait_for(lambda: call(cluster, "GET", f"/broker/queue/{topic}/g/jobs").get("jobs") == [])
    for worker in workers:
        worker.terminate()
    assert {line for worker in workers for line in output(worker).splitlines()} == set(values)


@pytest.fixture
def lossy_proxy(cluster):
    """The URL of a proxy that passes each request on with a valid token, and then hangs up without responding."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            headers = {name: value for name, value in self.headers.items() if name.lower() == "idempotency-key"}
            cluster.client(cluster.wait_leader()).request("POST", self.path, body, headers)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_a_lost_response_causes_neither_a_duplicate_nor_a_false_rejection(cluster, start, topic, lossy_proxy):
    nodes = f"{lossy_proxy},{urls(cluster)[0]}"
    output(start("producer", topic, AYDER_URL=nodes), b"tea\ntea\n")
    rejected = start("producer", topic, AYDER_URL=nodes, AYDER_TOKEN="wrong")
    assert b"outcome: unknown" in rejected.communicate(b"milk", timeout=LIMIT_S)[1]
    assert stored(cluster, topic) == [b"tea", b"tea", b"milk"]


def test_a_permanent_error_ends_the_programs(start, topic):
    producer = start("producer", topic, AYDER_TOKEN="wrong")
    worker = start("worker", topic, "g", AYDER_TOKEN="wrong")
    assert b"outcome: not_applied" in producer.communicate(b"tea", timeout=LIMIT_S)[1]
    assert b"token" in worker.communicate(timeout=LIMIT_S)[1]
    assert producer.returncode == worker.returncode == 1


@only_node
def test_a_stopped_worker_finishes_its_job_and_takes_no_other(cluster, start, topic):
    output(start("producer", topic), b"tea")
    worker = start("worker", topic, "g", WORK_MS="2000")
    wait_until_working(worker)
    worker.terminate()
    output(start("producer", topic), b"milk")
    assert output(worker) == b"tea\n"
    jobs = call(cluster, "GET", f"/broker/queue/{topic}/g/jobs")["jobs"]
    assert [(job["preview"], job["attempt"]) for job in jobs] == [("milk", 0)]


@only_node
def test_a_lease_is_extended_through_a_failover_and_losing_it_cancels_the_job(cluster, start, topic):
    output(start("producer", topic), b"tea")
    worker = start("worker", topic, "g", LEASE_MS="1500", WORK_MS="3600000")
    wait_until_working(worker)
    cluster.kill(cluster.wait_leader())
    remaining = []

    def was_extended():
        remaining.append(first_job(cluster, topic).get("ends_in_ms") or 0)
        return remaining[-1] > min(remaining) + 100

    wait_for(was_extended)
    worker.terminate()
    assert call(cluster, "POST", f"/broker/queue/{topic}/g/purge")["ok"]
    assert output(worker) == b""


@only_node
def test_a_failed_job_is_nacked_and_a_worker_can_stop_without_a_cluster(cluster, start, topic):
    output(start("producer", topic), b"\n")
    call(cluster, "PUT", f"/broker/queue/{topic}/g", b'{"backoff_ms":[3600000]}')
    worker = start("worker", topic, "g", AYDER_URL=urls(cluster)[-1])
    assert "the job is empty" in wait_for(lambda: first_job(cluster, topic).get("reason"))
    cluster.stop(cluster.wait_leader())
    worker.terminate()
    assert output(worker) == b""


@pytest.mark.extra
def test_the_generated_typescript_client(cluster, tmp_path):
    """The build also type-checks the users of the JavaScript client, with the types in its tarball."""
    npm, project = installed("npm"), tmp_path / "examples" / "node" / "generated"
    shutil.copytree(EXAMPLES / "node" / "generated", project, ignore=shutil.ignore_patterns("node_modules"))
    (tmp_path / "docs").symlink_to(DOCS)
    run(npm, "ci", "--prefer-offline", "--ignore-scripts", "--no-audit", cwd=project)
    run("tar", "-xf", pack(tmp_path), cwd=tmp_path)
    (tmp_path / "package").rename(project / "node_modules" / "ayder")
    for path in (*(EXAMPLES / "node").glob("*.mjs"), HERE / "usage.ts"):
        shutil.copy(path, project)
    run(npm, "run", "build", "--", "--allowJs", "--checkJs", cwd=project)
    assert "4. " in run("node", "build/generated-client.js", cwd=project, AYDER_URL=urls(cluster)[0])
    cluster.kill(cluster.wait_leader())
    assert "4. " in run("node", "build/generated-client.js", cwd=project, AYDER_URL=urls(cluster)[0])


def test_the_readme_shows_the_code_that_is_tested():
    (sample,) = re.findall(r"```ts\n(.*?)```", text_of("../examples/node/generated/README.md"), re.DOTALL)
    for paragraph in sample.split("\n\n"):
        assert paragraph in (EXAMPLES / "node" / "generated" / "generated-client.ts").read_text()


@pytest.mark.extra
def test_the_generated_python_client(cluster, tmp_path):
    generator = Path(installed("openapi-python-client")).resolve()
    path = f"{generator.parent}{os.pathsep}{os.environ['PATH']}"  # the generator runs ruff
    run(generator, "generate", "--url", f"{urls(cluster)[0]}/openapi.json", "--fail-on-warning", cwd=tmp_path, PATH=path)
    program = Path(__file__).with_name("generated_client.py")
    printed = run(generator.with_name("python"), program, AYDER_URL=urls(cluster)[0], PYTHONPATH=str(tmp_path / "ayder-client"))
    assert {name.rstrip("_") for name in printed.split()} == {route.handler.__name__ for route in table()}


def test_the_requests_of_concurrent_producers_are_coalesced(start, cluster, topic):
    leader = urls(cluster)[-1]
    with coalesced_share(leader) as share:
        producers = [start("producer", topic, AYDER_URL=leader) for _ in range(3)]
        for producer in producers:
            producer.stdin.write(b"value\n" * 150)
        for producer in producers:
            output(producer)
    assert share() > 0.8
