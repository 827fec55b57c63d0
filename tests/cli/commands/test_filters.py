"""The filters of ``ayder consume`` and ``ayder tail``."""

import pytest

from ayder.cli.exit_codes import USAGE_ERROR
from ayder.client import Client, Message


@pytest.mark.slow
def test_only_matching_records_are_printed(cli, node):
    events = [("eu.ann", "order.made"), ("us.bob", "order.made"), ("eu.ann", "refund"), (b"eu.\xff", "order.sent")]
    with Client(node, token="dev") as client:
        client.topic("events").send_batch([Message(kind, key, {"type": kind}) for key, kind in events], partition=0)
    assert cli("consume", "events", "--key", "eu.ann").lines == ["order.made", "refund"]
    assert cli("consume", "events", "--key", "eu.\udcff").lines == ["order.sent"]
    assert cli("consume", "events", "--key-prefix", "eu.", "--header", "type:order.*").lines == ["order.made", "order.sent"]
    assert cli("consume", "events", "--header", "type:refund,order.sent", "-n", "1").lines == ["refund"]
    assert cli("consume", "events", "-p", "0", "--key", "eu.ann", "--to", "2").lines == ["order.made"]
    assert cli("consume", "events", "--key", "eu.ann", "--from", "last:1").lines == ["refund"]
    assert cli("tail", "events", "-n", "2", "--key", "eu.ann", "--idle-timeout", "1ms").lines == ["refund"]
    assert "key=a%26b&header=type%3Aa" in cli("consume", "events", "--key", "a&b", "--header", "type:a", "--curl").out.decode()


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (["--key", "a", "-g", "billing"], "--group"),
        (["--key", "a", "--key-prefix", "a"], "not allowed with"),
        (["--from", "last:1"], "needs --key"),
        (["--own-partition"], "needs --key"),
        (["--key", "a", "--own-partition", "-p", "0"], "--partition"),
        (["--since", "1h", "-g", "billing"], "--group"),
        (["--key", "a", "--to", "last:1"], "not a position"),
        (["--key", ""], "must not be empty"),
        (["--header", "type=a"], "NAME:VALUE"),
        (["--header", "a:b", "--header", "c:d"], "repeated"),
    ],
)
def test_an_invalid_filter_is_a_usage_error(cli, words, reason):
    result = cli("consume", "events", *words)
    assert result.code == USAGE_ERROR
    assert reason in result.err


@pytest.mark.slow
def test_a_key_is_read_between_two_points(cli, node):
    def printed(*words):
        return " ".join(cli("consume", "history", "--key", "ann", *words).lines)

    with Client(node, token="dev") as client:
        topic = client.topic("history")
        own = topic.send_batch([Message(number, "ann", timestamp_ms=10**12 + 1000 * number) for number in range(9)])[0].partition
        topic.send("stray", key="ann", partition=(own + 1) % 8)
    assert printed("--from", "last:3", "--to", "6") == "3 4 5 stray"
    assert printed("--from", "last:3", "--to", "-1", "-n", "2") == "5 6"
    assert printed("--from", "last:3", "--to", "6", "-p", str(own)) == "3 4 5"
    assert printed("--from", "last:3", "--to", "60", "--own-partition") == "6 7 8"
    assert printed("--from", "2", "--to", "4", "--own-partition") == "2 3"
    assert printed("--since", "@2001-09-09T01:46:42Z", "--until", "2001-09-09T01:46:44Z") == "2 3"
    assert printed("--since", "1h") == "stray"
    assert cli("tail", "history", "-n", "1", "--key", "ann", "--own-partition", "--idle-timeout", "1ms").lines == ["8"]
    assert "history/records?key=ann&own_partition=1&end_offset=4" in printed("--own-partition", "--to", "4", "--curl")


@pytest.mark.slow
def test_a_key_that_has_moved_is_printed_in_the_order_of_storing(cli, node):
    with Client(node, token="dev") as client:
        topic = client.topic("moved")
        topic.create(1)
        topic.send("opened", key="ann", timestamp_ms=2000)
        client.api("PUT", "/broker/topics/moved", {"partitions": 5})
        assert topic.send("closed", key="ann", timestamp_ms=1000).partition != 0
    for words in ([], ["--from", "last:1", "--to", "9"], ["--from", "-5"]):
        assert cli("consume", "moved", "--key", "ann", *words).lines == ["opened", "closed"]
