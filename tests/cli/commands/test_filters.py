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
