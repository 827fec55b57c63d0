"""What commands do when no node is available, or when a response is lost."""

import pytest

from ayder.cli.commands.data import consume_decode
from ayder.client import Client, OutcomeUnknown, Unavailable
from ayder.client.requests.plans import Broken
from ayder.client.requests.retry_policy import RetryPolicy

pytestmark = pytest.mark.usefixtures("node")

LOOPS = [
    ("work", "outage", "g", "-n", "1", "--", "true"),
    ("consume", "outage", "-f", "-n", "1"),
    ("kv", "watch", "outage", "--since", "0", "-n", "1"),
]


@pytest.fixture
def fail(monkeypatch):
    """Return a function that makes the next requests whose path contains ``part`` fail as if ``--timeout`` had expired."""
    execute = RetryPolicy.execute
    monkeypatch.setattr(consume_decode, "RETRY_INTERVAL_S", 0.001)

    def start(*errors, part=""):
        pending = list(errors)

        def failing(policy, call):
            if pending and part in call.path:
                raise pending.pop(0)
            return (yield from execute(policy, call))

        monkeypatch.setattr(RetryPolicy, "execute", failing)

    return start


@pytest.fixture
def lose_response(monkeypatch):
    """Return a function that breaks the connection once, after the node has handled a path that contains ``part``."""
    attempt = RetryPolicy._attempt

    def start(part):
        def losing(policy, call, node, left):
            reply = yield from attempt(policy, call, node, left)
            if part in call.path:
                monkeypatch.setattr(RetryPolicy, "_attempt", attempt)
                raise Broken("connection reset")
            return reply

        monkeypatch.setattr(RetryPolicy, "_attempt", losing)

    return start


@pytest.mark.slow
@pytest.mark.parametrize("words", LOOPS)
def test_a_loop_that_has_never_reached_a_node_exits_after_its_timeout(words, cli, fail):
    fail(Unavailable("down"))
    assert cli(*words).code == 4


@pytest.mark.slow
def test_decoding_outlasts_an_outage_only_when_following(cli, node, fail):
    with Client(node, token="dev") as client:
        client.topic("outage-decoded").send({"a": 1})
    fail(Unavailable("down"), OutcomeUnknown("down"), part="/decode")
    assert cli("consume", "outage-decoded", "--decode", "-f", "-n", "1").documents == [{"a": 1}]
    fail(OutcomeUnknown("down"), part="/decode")
    assert cli("consume", "outage-decoded", "--decode").code == 4


def test_a_job_that_was_cancelled_is_not_reported_as_unchanged(cli, lose_response):
    cli("produce", "lost-cancel", "-p", "0", "a")
    cli("queue", "set", "lost-cancel", "g")
    lose_response("/cancel")
    assert cli("queue", "cancel", "lost-cancel", "g", "0:0").err == "ayder: 1 record cancelled\n"


@pytest.mark.slow
def test_a_redrive_never_exceeds_its_count(cli, node, lose_response):
    cli("produce", "lost-redrive", "-p", "0", "a", "b")
    cli("queue", "set", "lost-redrive", "g", "--attempts", "1", "--dead-letter", "lost-redrive.dead")
    cli("work", "lost-redrive", "g", "-n", "2", "--", "false")
    lose_response("/redrive")
    assert cli("queue", "redrive", "lost-redrive", "g", "-n", "1").code == 0
    assert cli("queue", "redrive", "lost-redrive", "g").err == "ayder: 1 record returned to the queue\n"


def test_a_record_whose_first_response_was_lost_is_not_called_already_stored(cli, lose_response):
    lose_response("/produce")
    result = cli("produce", "lost-produce", "-p", "0", "a")
    assert result.code == 0 and "offset 0" in result.err and "already" not in result.err
