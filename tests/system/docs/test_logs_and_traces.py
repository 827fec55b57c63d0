"""The recipes of the manual for logs and traces, at a follower, with the real syslog-ng and OpenTelemetry exporter."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from ayder.client import Client
from tests.support.examples import text_fits
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.docs.pages import ROOT, examples, text_of

pytestmark = pytest.mark.slow
GUIDE = text_of("guides/log-shipping.md")
_, LOGS, TRACES = text_of("../examples/telemetry/README.md").split("\n## ")


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path / "cluster", cluster__forward="true") as cluster:
        cluster.start()
        cluster.wait_founded()
        yield cluster


@pytest.fixture
def server(cluster):
    """A follower, which redirects writes by default."""
    leader = cluster.wait_leader()
    return next(node for name, node in cluster.nodes.items() if name != leader)


@pytest.fixture
def directory(tmp_path):
    directory = shutil.copytree(ROOT / "examples" / "telemetry", tmp_path / "run")
    yield directory
    with suppress(FileNotFoundError, ProcessLookupError):
        os.kill(int((directory / "pid").read_text()), signal.SIGKILL)


@pytest.fixture
def run(server, directory):
    """Return a function that runs a block of the guide, and compares its output with the one shown."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {"PATH": path, "HOME": str(directory), "PYTHONPATH": str(ROOT), "AYDER_URL": server.url, "AYDER_TOKEN": "dev"}
    prelude = f'ayder() {{ "{sys.executable}" -m ayder "$@"; }}\n'

    def run(block):
        command = ["sh", "-eu", "-c", prelude + block.code]
        done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=HANG_S)
        assert done.returncode == 0, block.code + done.stderr
        assert not block.shown or text_fits(block.shown, done.stdout), done.stdout

    return run


@contextmanager
def syslog_ng(directory, url):
    files = ["--cfgfile", directory / "syslog-ng.conf", "--persist-file", directory / "positions"]
    files += ["--control", directory / "control", "--pidfile", directory / "foreground-pid"]
    settings = {"LOG_FILE": str(directory / "app.log"), "AYDER_URL": url, "AYDER_TOKEN": "dev"}
    with subprocess.Popen(["syslog-ng", "--foreground", "--no-caps", *files], env=os.environ | settings) as shipper:
        try:
            yield
        finally:
            shipper.kill()


def test_every_url_for_a_sender_works_at_a_follower(cluster, server, directory):
    recipes = GUIDE + TRACES + (directory / "syslog-ng.conf").read_text()
    targets = re.findall(r"/broker/topics/[^\s\"'`]+", recipes)
    assert len(targets) >= 6
    for target in targets:
        assert cluster.client(server.node_id).request("POST", target, b'{"message":"hello"}').status == 200, target


@pytest.mark.skipif(not shutil.which("syslog-ng"), reason="syslog-ng is not installed")
def test_syslog_ng_ships_raw_lines_through_a_leader_kill(cluster, server, directory):
    (directory / "syslog-ng.conf").write_text(re.search(r"@version[^@]*?\n};\n", GUIDE)[0])
    shapes = [b'{"agent":"caf\xe9","n":%d}', b'  "total": %d,', b'"quoted %d"', b"\xff\xfe %d", b'[{"cut":%d', b"\x1f\x8b\x08%d"]
    lines = [shapes[number % len(shapes)] % number for number in range(9000)]
    leader = cluster.wait_leader()

    with Client(server.url, token="dev") as client, (directory / "app.log").open("wb", buffering=0) as log:

        def stored():
            return [record.value for record in client.topic("logs").read()]

        cluster.client(leader).request("POST", "/broker/topics", b'{"name":"logs","partitions":1}')
        log.write(b"\n" * 200)  # whole batches of empty lines
        log.write(b"\n".join(lines[:6000]) + b"\n")
        with syslog_ng(directory, server.url):
            wait_for(stored)
            cluster.kill(leader)
            log.write(b"\n".join(lines[6000:]) + b"\n")
            cluster.wait_leader()
            wait_for(lambda: stored()[-1] == lines[-1], interval=0.5)
        assert list(dict.fromkeys(stored())) == lines  # a retried batch may be stored twice


@pytest.mark.skipif(not shutil.which("syslog-ng"), reason="syslog-ng is not installed")
def test_syslog_ng_ships_every_line_across_an_outage(server, directory, run):
    *steps, stop = examples(LOGS)
    for block in steps:
        run(block)

    lines = ['a "quoted" \\ caf\xe9', "00501", *(f"line {number}" for number in range(3000))]
    server.terminate()
    with (directory / "app.log").open("ab") as log:
        log.write("\n".join(lines).encode() + b"\nnot UTF-8: \xff\n")
    server.start()

    with Client(server.url, token="dev") as client:

        def messages():
            return [json.loads(record.value)["message"] for record in client.topic("logs").read()]

        wait_for(lambda: messages()[-1].startswith("not UTF-8"), interval=0.2)
        assert messages()[2:-1] == lines
    run(stop)


@pytest.mark.skipif(not shutil.which("syslog-ng"), reason="syslog-ng is not installed")
def test_syslog_ng_repeats_a_batch_after_any_number_of_timeouts(directory):
    bodies = []

    class TimesOut(BaseHTTPRequestHandler):
        def do_POST(self):
            bodies.append(self.rfile.read(int(self.headers["content-length"])))
            self.send_error(504)

    (directory / "app.log").write_text("one line\n")
    with HTTPServer(("127.0.0.1", 0), TimesOut) as node, syslog_ng(directory, f"http://127.0.0.1:{node.server_port}"):
        node.timeout = HANG_S
        for _ in range(4):  # one more than its default number of attempts
            node.handle_request()
    assert [json.loads(body)["message"] for body in bodies] == ["one line"] * 4


def test_the_otlp_exporter_writes_spans_that_sql_reads(server, run):
    exporter = pytest.importorskip("opentelemetry.exporter.otlp.proto.http.trace_exporter")
    from opentelemetry.exporter.otlp.proto.http import Compression
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExportResult
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    for block in examples(TRACES):
        run(block)

    recorded = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(recorded))
    for _ in range(512):
        provider.get_tracer("test").start_span("full", attributes={f"attribute.{n}": n for n in range(16)}).end()
    spans = recorded.get_finished_spans()
    url = f"{server.url}/broker/topics/traces/produce"
    sender = exporter.OTLPSpanExporter(url, headers={"Authorization": "Bearer dev"}, compression=Compression.Gzip)
    assert sender.export(spans) is SpanExportResult.SUCCESS
    sender.shutdown()

    with Client(server.url, token="dev") as client:
        rows = client.sql(
            """select lower(hex(from_base64(span.trace_id))) as trace, span.end_time_unix_nano as ended,
                      len(span.attributes) as count
               from (select unnest(resource_spans[1].scope_spans[1].spans) as span from traces) where span.name = 'full'"""
        )
    assert rows.to_pylist() == [{"trace": f"{span.context.trace_id:032x}", "ended": span.end_time, "count": 16} for span in spans]
