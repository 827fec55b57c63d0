"""Delays, JSON values, wrong arguments and proxy variables."""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import anyio
import pytest

from ayder.client import AsyncClient, Client, Message


@pytest.mark.slow
def test_every_way_to_send_accepts_a_delay(ayder):
    topic = ayder.topic("delayed")
    topic.send("seconds", delay=3600, headers={"kept": "yes"}, partition=0)
    topic.send_batch([Message("timedelta", delay=timedelta(hours=1))])
    with topic.producer() as producer:
        producer.send("datetime", delay=datetime.now(UTC) + timedelta(hours=1))
    with ayder.transaction() as changes:
        changes.send("delayed", "transaction", delay=3600.5)
    topic.send("due", delay=0)
    topic.send("due", delay=datetime(2020, 1, 1, tzinfo=UTC))
    delivered = []
    for job in ayder.queue("delayed", "g").jobs(follow=False):
        with job:
            delivered.append(job.text)
    assert delivered == ["due", "due"]
    assert next(topic.read(partition=0)).headers == {"kept": "yes", "ayder-deliver-after-ms": "3600000"}


@pytest.mark.parametrize("delay", [-1, float("nan"), float("inf"), datetime.fromisoformat("2030-01-01")])
def test_an_impossible_delay_is_rejected(delay):
    with pytest.raises(ValueError, match=r"delay|time zone"):
        Message("x", delay=delay).line()


def test_a_delay_replaces_the_one_in_forwarded_headers():
    headers = {"ayder-deliver-after-ms": "3600000", "kept": "yes"}
    fields = Message("x", headers=headers, delay=datetime(2020, 1, 1, tzinfo=UTC)).fields()
    assert fields["headers"].keys() == {"kept", "ayder-deliver-at"}


def test_a_negative_limit_is_rejected(ayder):
    with pytest.raises(ValueError, match="negative"):
        ayder.topic("t").read(limit=-1)


def test_committing_no_records_does_nothing(ayder):
    ayder.group("no-records").commit()
    assert "no-records" not in ayder.groups()


def test_dates_uuids_and_decimals_become_json_strings():
    value = [datetime(2026, 1, 2, 3, 4, tzinfo=UTC), date(2026, 1, 2), UUID(int=1), Decimal("0.10")]
    expected = '["2026-01-02T03:04:00+00:00","2026-01-02","00000000-0000-0000-0000-000000000001","0.10"]'
    assert Message(value).fields() == {"value": expected}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda c: c.topic(5), "name must be a str"),
        (lambda c: c.topic("t").send({1, 2}), "type set"),
        (lambda c: c.topic("t").send(Message("x")), "send_batch"),
        (lambda c: c.topic("t").send("x", delay="5s"), "delay must be"),
        (lambda c: c.topic("t").send("x", timeout="5"), "timeout must be"),
        (lambda c: c.topic("t").send("x", idempotency_key=5), "idempotency-key"),
        (lambda c: c.topic("t").send_batch("abc"), "list of values"),
        (lambda c: c.topic("t").send_batch({"a": 1}), "list of values"),
        (lambda c: c.topic("t").producer().send("x", headers={"n": 1}), "header names and values"),
        (lambda c: c.topic("t").producer().send("x", timestamp_ms=1.5), "timestamp_ms must be"),
        (lambda c: c.topic("t").read(1.5), "start must be"),
        (lambda c: c.topic("t").read(partition="all"), "partition must be"),
        (lambda c: c.topic("t").read(limit="5"), "limit must be"),
        (lambda c: c.group("g").read(c.topic("t")), "name must be a str"),
        (lambda c: c.group("g").commit([]), r"commit\(\*records\)"),
        (lambda c: c.kv("n").get(5), "KV key"),
        (lambda c: c.kv("n").put("k", "v", ttl="1h"), "ttl must be"),
        (lambda c: c.transaction().ack("receipt"), "takes a Job"),
        (lambda c: anyio.run(c.kv("n").lock("l").__aenter__), "blocking Client"),
        (lambda c: Client(1109), "node address"),
        (lambda c: AsyncClient(c._session.policy.addresses).kv("n").lock("l").__enter__(), "async with"),
        (lambda c: AsyncClient(c._session.policy.addresses).transaction().__enter__(), "async with"),
        (lambda c: AsyncClient(c._session.policy.addresses).kv("n").__setitem__("k", "v"), "await"),
    ],
)
def test_a_wrong_argument_is_a_type_error_that_explains_itself(ayder, mistake, text):
    with pytest.raises(TypeError, match=text):
        mistake(ayder)


def test_an_applied_transaction_accepts_no_more_operations(ayder):
    with ayder.transaction() as changes:
        changes.put("applied", "k", "v")
    with pytest.raises(RuntimeError, match="already been applied"):
        changes.put("applied", "other", "v")


def test_proxy_variables_are_ignored(ayder_node, monkeypatch):
    for name in ("http_proxy", "HTTP_PROXY", "ALL_PROXY"):
        monkeypatch.setenv(name, "not a proxy://")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with Client(ayder_node.url) as client:
        assert client.api("GET", "/ready").json()["ready"]
