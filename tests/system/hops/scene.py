"""A node with hooks, and every kind of client for it. They collect the warnings that they are given."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

import attrs

from ayder.client import Client, Message
from tests.cli.conftest import Cli
from tests.support.waiting import HANG_S, wait_for
from tests.system.docs.pages import ROOT
from tests.system.javascript.programs import installed

TRACE = f"00-{'1' * 32}-{'2' * 16}-01"
DELETED = {"ayder-tombstone": "1"}
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Change(NamedTuple):
    key: str
    value: str
    headers: dict[str, str]

    @property
    def is_deletion(self):
        return "ayder-tombstone" in self.headers

    @classmethod
    def of_json(cls, item):
        return cls(item.get("key") or "", item.get("value", ""), item.get("headers") or {})

    @classmethod
    def of_record(cls, record):
        return cls(record.key.decode(), record.value.decode(), dict(record.headers))

    @classmethod
    def of_row(cls, row):
        return cls(row["_key"], json.dumps({"id": row["id"], "n": row["n"]}), {})


UPDATES = [
    Change(key, json.dumps({"id": key, "n": n}), {"traceparent": TRACE}) for n, key in enumerate(["bob", "cyd", *["ann"] * 4])
]
EMPTY_TOMBSTONE = Change("bob", "", DELETED)
VALUED_TOMBSTONE = Change("cyd", '{"id":"cyd","n":99}', DELETED)
CHANGES = [*UPDATES, EMPTY_TOMBSTONE, VALUED_TOMBSTONE]
LATE = UPDATES[3]
"""The update that a hop delays or fails, to see whether its key's later ones overtake it."""


def messages(changes):
    return [Message(change.value, change.key, change.headers) for change in changes]


@contextlib.contextmanager
def receiving(respond) -> Iterator[str]:
    """Yield the URL of a loopback server that responds to each POST with the status ``respond(path, headers, body)``."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self):
            with contextlib.suppress(ConnectionError):  # nodes are killed
                super().handle()

        def do_POST(self):
            length = int(self.headers["content-length"])
            if len(body := self.rfile.read(length)) == length:
                self.send_response(respond(self.path, {name.lower(): value for name, value in self.headers.items()}, body))
                self.send_header("content-length", "0")
                self.end_headers()

        def log_message(self, *_arguments):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@attrs.define
class Sink:
    """The receiver of the outbound hooks, whose path is their topic. It rejects ``LATE`` until ``accepts_late()``."""

    received: dict[str, list[Change]] = attrs.Factory(dict)
    accepts_late: Callable[[], object] = bool

    def respond(self, path, headers, body):
        topic = path.removeprefix("/")
        if body.decode() == LATE.value and not self.accepts_late():
            return 400
        self.received.setdefault(topic, []).append(Change(headers["x-key"], body.decode(), headers))
        return 204


@attrs.define
class Scene:
    """The clients of one hop. ``topic`` is its own, and ``changes`` are those that it carries."""

    url: str
    ayder: Client
    sink: Sink
    topic: str
    changes: list[Change]
    directory: Path
    _run_command: Cli
    warnings: list[str] = attrs.Factory(list)

    @property
    def out(self):
        return f"{self.topic}.out"

    @property
    def updates(self):
        return [change for change in self.changes if not change.is_deletion]

    @property
    def values(self):
        return "".join(f"{change.value}\n" for change in self.updates)

    @property
    def typed(self):
        return "".join(f"{json.dumps(change._asdict())}\n" for change in self.changes)

    def open(self, method, path, body=None, headers=()):
        data = body.encode() if isinstance(body, str) else body and json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, {"Authorization": "Bearer dev", **dict(headers)}, method=method)
        return _DIRECT.open(request, timeout=HANG_S)

    def api(self, method, path, body=None, headers=()):
        """Send a request, and return its JSON response, or else its text."""
        with self.open(method, path, body, headers) as response:
            text = response.read().decode()
        # An unknown parameter is a mistake in each request, so each response reports it.
        self.warnings += set(response.headers.get_all("Ayder-Warning", [])) - set(self.warnings)
        if response.headers.get_content_type() != "application/json":
            return text
        fields = json.loads(text)
        self.warnings += filter(None, [fields.get("warning"), *fields.get("warnings", ())])
        return fields

    def cli(self, *words, stdin=""):
        result = self._run_command(*words, stdin=stdin.encode())
        assert result.code == 0, result.err
        self.warnings += re.findall(r"warning: (.*)", result.err)
        return result.out.decode()

    def javascript(self, code):
        """Run code that has the client ``ayder``, and return its output."""
        module = (ROOT / "ayder/javascript/ayder.js").as_uri()
        start = (
            f"const ayder = (await import('{module}')).connect({{urls: ['{self.url}'], token: 'dev', onWarning: console.error}});"
        )
        command = [installed("node"), "--no-warnings", "--input-type=module", "-e", start + code]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)
        assert done.returncode == 0, done.stderr
        self.warnings += done.stderr.splitlines()
        return done.stdout

    def read(self, topic):
        records = sorted(self.ayder.topic(topic).read(), key=lambda record: (record.partition, record.offset))
        return list(map(Change.of_record, records))

    def table(self):
        """Return the rows of the namespace that has the topic's name, with a tombstone for each key that it lacks."""
        rows = {entry.key: entry.text for entry in self.ayder.kv(self.topic).items()}
        return [Change(key, rows.get(key, ""), {} if key in rows else DELETED) for key in ("ann", "bob", "cyd")]

    def query(self, **definition):
        """Run a continuous query to the end of its input. Only its last status counts, since each repeats the warnings."""
        path = f"/streams/{self.topic}"
        self.ayder.api("PUT", path, definition)
        wait_for(lambda: self.ayder.api("GET", path).json()["lag"] == 0)
        self.api("GET", path)

    def work(self, failing=(), **settings):
        """Work off the topic as a queue that is ordered by key. Return the changes that were acknowledged."""
        path = f"/broker/queue/{self.topic}/workers"
        self.api("PATCH", path, {"order": "key", **settings})
        done = []
        while jobs := self.api("POST", f"{path}/receive?limit=20")["messages"]:
            for job in jobs:
                change = Change.of_json(job)
                self.api("POST", f"{path}/{'nack' if change in failing else 'ack'}", {"receipts": [job["receipt"]]})
                done += [] if change in failing else [change]
        return done
