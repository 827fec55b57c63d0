"""The deployments that SQS clients are tested against: one node, or three behind round-robin nginx, under either server."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import attrs
import boto3
import pytest
from botocore.config import Config

from tests.support.nginx import NGINX, running_nginx
from tests.support.ports import free_ports
from tests.support.server import Server, by_hypercorn, by_serve
from tests.support.sqs import SDK_ENVIRONMENT
from tests.system.cluster.local import Cluster
from tests.system.docs.pages import ROOT

SETTINGS = {"storage__segment_bytes": 4 << 20, "storage__segment_blocks": 20_000, "logging__level": "info"}


class HypercornCluster(Cluster):
    def _server(self, name: str) -> Server:
        def command(_data, _settings):
            flags = ["--worker-class", "trio", "--bind", f"127.0.0.1:{self.client_ports[name]}"]
            return [sys.executable, "-m", "hypercorn", *flags, "ayder.http.asgi:app"]

        def environment(data, settings):
            return by_hypercorn.environment(data, settings) | {"AYDER_CONFIG": str(self._directory / name / "ayder.toml")}

        launch = attrs.evolve(by_hypercorn, command=command, environment=environment)
        return Server(self._directory / name, launch, raft__node_id=name, **self._settings)


@attrs.frozen
class Deployment:
    folder: Path
    port: int
    key: tuple[str, str] = ("dev", "dev")
    cluster: Cluster | None = None

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def client(self):
        return contextlib.closing(
            boto3.Session(*self.key, region_name="us-east-1").client("sqs", endpoint_url=self.url, config=Config(proxies={}))
        )

    def adapt(self, example: str) -> str:
        """Replace the address and the key pair in an example from the guide."""
        key_id, secret = self.key
        example = example.replace("127.0.0.1:1109", f"127.0.0.1:{self.port}").replace("dev:dev@", f"{key_id}:{secret}@")
        return example.replace('"dev"', f'"{key_id}"', 1).replace('"dev"', f'"{secret}"', 1)

    @contextlib.contextmanager
    def program(self, log: str, *words: str) -> Iterator[subprocess.Popen]:
        """Run a client program with its output in the file ``log``, and kill it and its children at the end."""
        environment = SDK_ENVIRONMENT | {
            "AWS_ACCESS_KEY_ID": self.key[0], "AWS_SECRET_ACCESS_KEY": self.key[1], "AWS_ENDPOINT_URL": self.url,
            "PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1", "C_FORCE_ROOT": "1",
        }  # fmt: skip
        with (self.folder / log).open("wb") as file:
            process = subprocess.Popen(words, cwd=self.folder, env=environment, stdout=file, stderr=file, start_new_session=True)
        try:
            yield process
        finally:
            kill(process)
            print(f"--- {log}\n{self.text(log)[-3000:]}")

    def text(self, name: str) -> str:
        path = self.folder / name
        return path.read_text() if path.exists() else ""


def kill(process: subprocess.Popen) -> None:
    """Kill a program's process group, unless the program has already been waited for."""
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextlib.contextmanager
def deployed(folder: Path, kind: str, *, stable_leader: bool = True) -> Iterator[Deployment]:
    """Start ``serve``, ``hypercorn``, ``serve-nginx`` or ``hypercorn-nginx``. Behind nginx, clients use a configured key."""
    is_hypercorn = kind.startswith("hypercorn")
    if not kind.endswith("nginx"):
        with Server(folder / "node", by_hypercorn if is_hypercorn else by_serve, **SETTINGS) as server:
            server.start()
            yield Deployment(folder, server.port)
        return
    if not NGINX:
        pytest.skip("nginx is not installed")
    (folder / "secret").write_text("the-secret\n")
    credentials = f'[{{access_key_id = "app", secret_file = "{folder / "secret"}"}}]'
    cluster_class = HypercornCluster if is_hypercorn else Cluster
    settings = SETTINGS | {"sqs__credentials": credentials, "auth__insecure_dev": "true"}
    with cluster_class(folder, stable_leader=stable_leader, **settings) as cluster:
        cluster.start()
        cluster.wait_founded()
        (port,) = free_ports(1)
        upstream = " ".join(f"server 127.0.0.1:{one};" for one in cluster.client_ports.values())
        proxy = (
            'proxy_pass http://ayder; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $http_host;'
        )
        sqs_paths = '"^/([0-9]{12}/|$)"'
        locations = f"location / {{ {proxy} }} location ~ {sqs_paths} {{ {proxy} proxy_next_upstream error non_idempotent; }}"
        servers = f"upstream ayder {{ {upstream} keepalive 16; }} server {{ listen 127.0.0.1:{port}; {locations} }}"
        with running_nginx(folder, servers, port):
            yield Deployment(folder, port, ("app", "the-secret"), cluster)


def counts(sqs, queue):
    """Return the numbers of visible and in-flight messages."""
    names = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
    found = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=names)["Attributes"]
    return tuple(int(found[name]) for name in names)
