"""``topic.read`` with a filter returns the records that a model selects."""

from random import Random

import pytest

from ayder.client import Message, filters, reading
from ayder.model.errors import AyderError
from ayder.model.matching import parse_matcher
from tests.support.filters import FILTERS, check_client, random_messages


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(reading, "PAGE", 7)
    monkeypatch.setattr(reading, "_MIN_FILTERED_PAGE", 3)


@pytest.fixture
def topic(ayder, request):
    topic = ayder.topic(f"filtered-{abs(hash(request.node.name))}")
    topic.create(3)
    return topic


@pytest.mark.slow
def test_a_read_equals_the_model(small_pages, topic):
    topic.send_batch(random_messages(Random(1), 60, partitions=3))
    check_client(topic, FILTERS)


@pytest.mark.slow
def test_a_read_can_start_at_the_last_records_of_a_key(topic):
    topic.send_batch([Message(number, "ann" if number < 5 else "bob") for number in range(9)])
    assert [record.json() for record in topic.read("last:2", key="ann")] == [3, 4]
    assert list(topic.read("last:2", key="eve")) == []


@pytest.mark.sampled
@pytest.mark.parametrize("partition", [None, 1, [0, 1]])
def test_following_finds_matches_after_many_other_records(small_pages, topic, partition):
    topic.send("0", key="ann", partition=1)
    records = topic.read(key_prefix="an", follow=True, partition=partition)
    assert next(records).text == "0"
    for number in "123":
        topic.send_batch([*[Message("other", "bob")] * 20, Message(number, "anna")], partition=1)
        assert next(records).text == number


def test_a_key_may_be_long_and_binary(topic):
    keys = [b"\xff" * 4096, b"\xff" * 4095 + b"\0", b"\xff& +%"]
    topic.send_batch([Message("", key) for key in keys])
    assert [[record.key for record in topic.read(key=key)] for key in keys] == [[key] for key in keys]


def test_the_client_rejects_the_same_filters_as_the_node():
    headers = ["", "a", ":a", "a:", "a:b,", "a:*", "a::", "n" * 255 + ":a", "n" * 256 + ":a", "a:" + "é" * 511, "a:" + "é" * 512]
    cases = [{"header": text} for text in (*headers, "a:" + "b," * 15 + "b", "a:" + "b," * 16 + "b")]
    cases += [{"key_prefix": text} for text in ("", "x" * 1024, "x" * 1025)] + [{"key": b"a", "key_prefix": "a"}]
    for case in cases:
        arguments = {"key": None, "key_prefix": None, "header": None, **case}
        try:
            parse_matcher(**case)
        except AyderError as error:
            with pytest.raises(ValueError, match=error.details["parameter"]):
                filters.filter_of(**arguments)
        else:
            assert filters.filter_of(**arguments)


def test_an_empty_key_or_a_wrong_type_is_not_taken_for_no_filter(topic):
    for arguments, error in (({"key": ""}, ValueError), ({"key": 0}, TypeError), ({"header": {"type": "a"}}, TypeError)):
        with pytest.raises(error):
            list(topic.read(**arguments))
