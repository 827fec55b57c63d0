"""Unmodified boto3, Celery and sqs-consumer against real nodes, including the examples in docs/guides/sqs.md."""

import contextlib
import http.client
import json
import re
import shutil
import signal
import socket
import subprocess
import sys
from functools import partial

import attrs
import pytest

from tests.support.server import Server, by_serve
from tests.support.soak import in_soak
from tests.support.sqs import redrive_policy, signed_headers
from tests.support.waiting import HANG_S, wait_for
from tests.system.docs.pages import examples, text_of
from tests.system.sqs.deployments import counts, deployed

pytestmark = pytest.mark.slow
GUIDE = text_of("guides/sqs.md")
BOTO3_EXAMPLE, CELERY_EXAMPLE, *_ = examples(GUIDE)
KINDS = ("serve", "hypercorn", "serve-nginx", "hypercorn-nginx")


def kinds(*quick):
    return pytest.mark.parametrize("kind", [kind if kind in quick else in_soak(kind, id=kind) for kind in KINDS])


@kinds("serve", "hypercorn", "serve-nginx")
def test_boto3(tmp_path, kind, capsys):
    # An election could lose the response to a receive, whose message would then stay invisible.
    with deployed(tmp_path, kind) as deployment, deployment.client() as sqs:
        example = {}
        exec(deployment.adapt(BOTO3_EXAMPLE.code), example)
        example["sqs"].close()
        assert capsys.readouterr().out == BOTO3_EXAMPLE.shown

        dead = sqs.create_queue(QueueName="dead.fifo", Attributes={"FifoQueue": "true"})["QueueUrl"]
        attributes = {"FifoQueue": "true", "ContentBasedDeduplication": "true", "RedrivePolicy": redrive_policy("dead.fifo", 1)}
        url = sqs.create_queue(QueueName="q.fifo", Attributes=attributes)["QueueUrl"]
        assert url == f"{deployment.url}/123456789012/q.fifo"
        raw = {"Raw": {"DataType": "Binary", "BinaryValue": b"\xff"}}
        batch = [
            {"Id": f"e{at}", "MessageBody": body, "MessageGroupId": "g", "MessageAttributes": raw}
            for at, body in enumerate("aab")
        ]
        assert len(sqs.send_message_batch(QueueUrl=url, Entries=batch)["Successful"]) == 3
        (first,) = sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, MessageAttributeNames=["All"])["Messages"]
        assert (first["Body"], first["MessageAttributes"], counts(sqs, url)) == ("a", raw, (1, 1))
        sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=0)
        assert sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"][0]["Body"] == "b"
        assert sqs.receive_message(QueueUrl=dead, WaitTimeSeconds=20)["Messages"][0]["MessageId"] == first["MessageId"]

        with pytest.raises(sqs.exceptions.QueueNameExists):
            sqs.create_queue(QueueName="jobs", Attributes={"DelaySeconds": "1"})
        with pytest.raises(sqs.exceptions.ReceiptHandleIsInvalid):
            sqs.delete_message(QueueUrl=dead, ReceiptHandle=first["ReceiptHandle"])
        sqs.delete_queue(QueueUrl=url)
        with pytest.raises(sqs.exceptions.QueueDoesNotExist, match=r"AWS\.SimpleQueueService\.NonExistentQueue"):
            sqs.get_queue_url(QueueName="q.fifo")


def test_a_running_node_picks_up_a_new_key_and_a_new_secret(tmp_path):
    config, secret = tmp_path / "ayder.toml", tmp_path / "secret"
    config.write_text("")
    launch = attrs.evolve(by_serve, environment=lambda *_: {"AYDER_CONFIG": str(config)})
    with Server(tmp_path / "node", launch, auth__insecure_dev="true") as server:
        server.start()

        def accepts(value):
            headers = signed_headers("ListQueues", b"{}", key=("app", value))
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.port)) as connection:
                connection.request("POST", "/", b"{}", headers)
                return connection.getresponse().status == 200

        for value in ("first", "second"):
            assert not accepts(value)
            secret.write_text(value)
            if value == "first":
                config.write_text(f'[[sqs.credentials]]\naccess_key_id = "app"\nsecret_file = "{secret}"\n')
            server.signal(signal.SIGHUP)
            wait_for(partial(accepts, value), "the key was not reloaded")
        assert not accepts("first") and "only after a restart" not in server.stderr


@kinds("serve")
def test_celery_acknowledges_late_retries_and_counts_down(tmp_path, kind):
    app = "tests.system.sqs.celery_app"
    with (
        deployed(tmp_path, kind) as deployment,
        deployment.client() as sqs,
        deployment.program("worker.log", sys.executable, "-m", "celery", "-A", app, "worker", "-c", "2", "-l", "info"),
        deployment.program("producer.log", sys.executable, "-m", app, "features") as producer,
    ):
        assert producer.wait(HANG_S) == 0
        expected = {"attempt 0", "attempt 1", "on time", "held"}
        wait_for(lambda: set(deployment.text("ran.log").splitlines()) == expected, "the tasks did not run")
        wait_for(lambda: counts(sqs, "celery") == (0, 1), "only the running task should be unacknowledged")
        (tmp_path / "release").touch()
        wait_for(lambda: counts(sqs, "celery") == (0, 0), "the last task was not acknowledged")


@pytest.mark.soak
def test_the_celery_example(tmp_path):
    with deployed(tmp_path, "serve") as deployment:
        (tmp_path / "tasks.py").write_text(deployment.adapt(CELERY_EXAMPLE.code))
        with (
            deployment.program("worker.log", sys.executable, "-m", "celery", "-A", "tasks", "worker"),
            deployment.program("producer.log", sys.executable, "-c", "import tasks; tasks.add.delay(2, 3)"),
        ):
            wait_for(lambda: re.search(r"the sum is.*\b5$", deployment.text("worker.log"), re.DOTALL | re.MULTILINE), "no sum")


@pytest.fixture(scope="module")
def node_project(tmp_path_factory):
    if not shutil.which("npm"):
        pytest.skip("npm is not installed")
    folder = tmp_path_factory.mktemp("node")
    packages = ["sqs-consumer@14.2.8", "@aws-sdk/client-sqs@3.1193.0"]
    subprocess.run(["npm", "install", "--prefix", folder, "--ignore-scripts", "--no-audit", *packages], check=True, timeout=200)
    return folder


@kinds()
def test_sqs_consumer(tmp_path, kind, node_project):
    with deployed(tmp_path, kind) as deployment, deployment.client() as sqs:
        script = node_project / f"{kind}.mjs"
        script.write_text(deployment.adapt(re.search(r"```js\n(.*?)```", GUIDE, re.DOTALL)[1]))
        url = sqs.create_queue(QueueName="jobs")["QueueUrl"]
        bodies = [f"jöb {number}" for number in range(50)]
        with deployment.program("consumer.log", "node", "--no-warnings", str(script)):
            for body in bodies:
                sqs.send_message(QueueUrl=url, MessageBody=body)
            wait_for(lambda: counts(sqs, url) == (0, 0), "the messages were not deleted")
            assert deployment.text("consumer.log").splitlines() == bodies


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["serve-nginx", "hypercorn-nginx"])
def test_idle_pollers_do_not_hold_up_a_send_and_lease_nothing_after_hanging_up(tmp_path, kind):
    with deployed(tmp_path, kind) as deployment, deployment.client() as sqs:
        cluster = deployment.cluster
        for name in ("idle", "busy"):
            sqs.create_queue(QueueName=name)
        leader = cluster.wait_leader()
        port = next(port for name, port in cluster.client_ports.items() if name != leader)
        body = json.dumps({"QueueUrl": "idle", "WaitTimeSeconds": 20}).encode()
        headers = signed_headers("ReceiveMessage", body, key=deployment.key) | {"Content-Length": len(body)}
        head = "POST / HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items()) + "\r\n"
        with contextlib.ExitStack() as stack:
            pollers = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(500)]
            for poller in pollers:
                poller.sendall(head.encode() + body)
            for _ in range(30):  # round-robin, so that the pollers' follower gets its share
                assert sqs.send_message(QueueUrl="busy", MessageBody="m")["ResponseMetadata"]["RetryAttempts"] == 0
            for poller in pollers:
                with pytest.raises(BlockingIOError):
                    poller.recv(1, socket.MSG_DONTWAIT)
        sqs.send_message(QueueUrl="idle", MessageBody="m", DelaySeconds=1)  # the hang-ups need time to arrive
        (message,) = sqs.receive_message(QueueUrl="idle", WaitTimeSeconds=10, AttributeNames=["All"])["Messages"]
        assert message["Attributes"]["ApproximateReceiveCount"] == "1"
