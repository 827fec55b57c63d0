"""Two teams share three nodes, with only their own tokens. One floods them, and the operator slows it down while jobs run."""

import hashlib
import http.client
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import attrs
import pytest

from ayder.client import Client, Forbidden, Refused
from tests.http.access.two_teams import SCHEMA, filled, scopes_of
from tests.support.ports import free_ports
from tests.support.server import Server, by_serve
from tests.support.sqs import signed_headers
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import LONG_ELECTION_TIMEOUT_MS

pytestmark = pytest.mark.slow

TEAMS = ("red", "blue")
JOBS = 2
LEASE_S = 9
APPLICATION = """
import os, pathlib, time
from ayder.client.tasks import Tasks

tasks = Tasks(os.environ["TEAM"] + "-app")

@tasks.task
def work(number):
    with open("starts", "a") as starts:
        print(number, file=starts)
    while not pathlib.Path("finish").exists():
        time.sleep(0.1)
    return number

@tasks.task(cron="@yearly")
def report():
    pass
"""


def post(port, path, body, headers):
    """Send one request, without retries, and return its status and JSON."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_S)) as connection:
        connection.request("POST", path, body, headers)
        response = connection.getresponse()
        return response.status, json.load(response)


class Cluster:
    """Three nodes with forwarding. Each team has a token and an access key for its services, and a token for deployments."""

    def __init__(self, directory, stack):
        ports = free_ports(6)
        self.ports = ports[:3]
        self._settings_file = directory / "ayder.toml"
        self._secret_file = directory / "secret"
        self._secret_file.write_text("secret")
        self._write_credentials(limited=None)

        members = [
            {"id": name, "host": "127.0.0.1", "raft_port": raft_port, "http_url": f"http://127.0.0.1:{port}"}
            for name, port, raft_port in zip("abc", self.ports, ports[3:], strict=True)
        ]
        launch = attrs.evolve(by_serve, command=lambda *given: [*by_serve.command(*given), "--config", str(self._settings_file)])
        settings = {"cluster__nodes": json.dumps(members), "cluster__forward": "true", "logging__level": "info"}
        settings["raft__election_timeout_ms"] = LONG_ELECTION_TIMEOUT_MS  # the SQS requests are not retried after an election
        self.nodes = [
            stack.enter_context(Server(directory / name, launch, raft__node_id=name, http__port=port, **settings))
            for name, port in zip("abc", self.ports, strict=True)
        ]
        for node in self.nodes:
            node.spawn()
        wait_for(lambda: all(node.printed_url() for node in self.nodes), "a node did not start")
        self._operators = [stack.enter_context(Client(node.url, token="operator", timeout=HANG_S)) for node in self.nodes]

    def _write_credentials(self, limited):
        def table(kind, identity, name, scopes):
            limit = "requests_per_second = 1" if name == limited else ""
            return f"[[{kind}]]\n{identity}\nscopes = {json.dumps(scopes)}\n{limit}\n"

        def token(name, scopes):
            return table("auth.tokens", f'name = "{name}"\nsha256 = "{hashlib.sha256(name.encode()).hexdigest()}"', name, scopes)

        text = token("operator", ["*"])
        for team in TEAMS:
            key = f'access_key_id = "{team}"\nsecret_file = "{self._secret_file}"'
            text += token(f"{team}-deploy", scopes_of(team))
            text += token(team, [f"{action}:{team}-*" for action in ("produce", "consume", "kv")])
            text += table("sqs.credentials", key, team, scopes_of(team))
        new_file = self._settings_file.with_suffix(".new")
        new_file.write_text(text)
        new_file.replace(self._settings_file)

    def limit(self, name):
        self._write_credentials(limited=name)
        for node in self.nodes:
            node.signal(signal.SIGHUP)

    def follower_ports(self):
        roles = [operator.api("GET", "/ready").json()["role"] for operator in self._operators]
        return [port for port, role in zip(self.ports, roles, strict=True) if role != "leader"]

    def requests_by_token(self):
        checkup = self._operators[0].api("GET", "/admin/checkup?members=1").json()
        requests = Counter()
        for report in (checkup, *checkup["member_reports"]):
            requests.update({token["name"]: token["requests"] - token["forwarded"] for token in report["tokens"]})
        return requests


class Team:
    """A team's programs, which all connect to one node."""

    def __init__(self, name, port, directory, stack):
        self.name = name
        self.port = port
        self.directory = directory / name
        self.directory.mkdir()
        (self.directory / "jobs.py").write_text(APPLICATION)
        (self.directory / "starts").touch()
        self.deployer = stack.enter_context(Client(f"http://127.0.0.1:{port}", token=f"{name}-deploy", timeout=HANG_S))
        self._stack = stack

    def _environment(self, token):
        return os.environ | {"TEAM": self.name, "AYDER_URL": f"http://127.0.0.1:{self.port}", "AYDER_TOKEN": token}

    def run(self, *arguments):
        environment = self._environment(f"{self.name}-deploy")
        return subprocess.check_output([sys.executable, *arguments], cwd=self.directory, env=environment, timeout=HANG_S)

    def try_sqs(self, operation, **fields):
        body = json.dumps({"QueueUrl": f"{self.name}-mail", **fields}).encode()
        return post(self.port, "/", body, signed_headers(operation, body, key=(self.name, "secret")))

    def sqs(self, operation, **fields):
        status, result = self.try_sqs(operation, **fields)
        assert status == 200, result
        return result

    def deploy(self):
        events = f"{self.name}-events"
        self.deployer.api("PUT", f"/schemas/{events}", filled(SCHEMA, self.name))
        self.deployer.api("POST", "/broker/topics", {"name": events, "schema": {"name": events}})
        self.deployer.api("POST", "/broker/retention", {"topic": events, "ttl_ms": 86_400_000})
        self.run("-m", "ayder", "tasks", "deploy", "jobs:tasks")
        self.sqs("CreateQueue", QueueName=f"{self.name}-mail")
        self.sqs("SetQueueAttributes", Attributes={"VisibilityTimeout": str(LEASE_S)})

    def start_jobs(self):
        self.run("-c", f"import jobs\nfor number in range({JOBS}): jobs.work.enqueue(number)")
        command = [sys.executable, *f"-m ayder.client.tasks worker jobs:tasks --concurrency {JOBS} --lease {LEASE_S}".split()]
        worker = subprocess.Popen(command, cwd=self.directory, env=self._environment(self.name), start_new_session=True)
        self._stack.callback(worker.wait)
        self._stack.callback(os.killpg, worker.pid, signal.SIGKILL)

    def starts(self):
        return sorted(map(int, (self.directory / "starts").read_text().split()))

    def results(self):
        return list(self.deployer.kv(f"{self.name}-app.results").items())

    def lease_message(self):
        self.sqs("SendMessage", MessageBody="hello")
        [message] = self.sqs("ReceiveMessage")["Messages"]
        return message["ReceiptHandle"]

    def available_jobs(self):
        """Return the jobs that a second worker, without a rate limit, would start now."""
        queues = (f"{self.name}-app.default/workers", f"{self.name}-mail/sqs")
        replies = [self.deployer.api("POST", f"/broker/queue/{queue}/receive") for queue in queues]
        return [job for reply in replies for job in reply.json()["messages"]]


@contextmanager
def flooding(team):
    """Send requests without backoff, and yield the numbers of responses by protocol and status."""
    statuses = Counter()
    stop = threading.Event()

    def flood():
        while not stop.wait(0.03):
            for _ in range(2):
                status, _ = post(team.port, f"/kv/{team.name}-flags/busy", b"1", {"Authorization": f"Bearer {team.name}"})
                statuses["native", status] += 1
            status, _ = team.try_sqs("ListQueues")
            statuses["sqs", status] += 1

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(flood)
        try:
            yield statuses
        finally:
            stop.set()
            running.result()


def test_the_operator_slows_down_one_team_and_no_running_job_starts_twice(tmp_path):
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        teams = [Team(name, port, tmp_path, stack) for name, port in zip(TEAMS, cluster.follower_ports(), strict=False)]
        red, blue = teams
        for team in teams:
            team.deploy()
            team.start_jobs()
        with pytest.raises(Forbidden):
            red.deployer.api("DELETE", "/broker/topics/blue-events")
        with pytest.raises(Refused, match="schema"):
            red.deployer.topic("red-events").send({"blue": 1})
        wait_for(lambda: all(len(team.starts()) == JOBS for team in teams), "the jobs did not start")

        before = cluster.requests_by_token()
        statuses = stack.enter_context(flooding(red))
        wait_for(lambda: statuses["native", 200] >= 100, "the flood did not get through")
        [(busiest, _)] = (cluster.requests_by_token() - before).most_common(1)
        assert busiest == "red"

        handles = {team: team.lease_message() for team in teams}
        cluster.limit(busiest)
        wait_for(lambda: statuses["native", 429] and statuses["sqs", 429], "the limits were not reloaded")
        end = time.monotonic() + LEASE_S + 2  # by then, a lease that was not extended has expired
        while time.monotonic() < end:
            for team in teams:
                team.sqs("ChangeMessageVisibility", ReceiptHandle=handles[team], VisibilityTimeout=LEASE_S)
                assert team.available_jobs() == []
            blue.deployer.topic("blue-events").send({"blue": 1})
            time.sleep(0.5)

        for team in teams:
            team.sqs("DeleteMessage", ReceiptHandle=handles[team])
            (team.directory / "finish").touch()
        wait_for(lambda: all(len(team.results()) == JOBS for team in teams), "the results were not stored")
        assert [team.starts() for team in teams] == [list(range(JOBS))] * 2
