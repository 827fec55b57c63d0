"""Reading a pattern of topics, and a group's ``default_from``."""

import random
import uuid
from functools import partial

import pytest

from ayder.client import Message, NotFound
from ayder.client.set_pages import decode_page


@pytest.fixture
def prefix():
    return uuid.uuid4().hex


def texts(records):
    return sorted(record.text for record in records)


def test_a_pattern_gives_the_same_records_as_its_topics(ayder, prefix, monkeypatch):
    monkeypatch.setattr("ayder.client.reading.PAGE", 2)
    monkeypatch.setattr("ayder.client.several_topics.PAGE", 2)
    names = [f"{prefix}.a", f"{prefix}.b", f"{prefix}-c"]
    for number, name in enumerate(names):
        messages = [Message(b"\xff", b"\xfe", timestamp_ms=1 + number), Message("é", "k", {"h": "é"}, timestamp_ms=9 - number)]
        ayder.topic(name).send_batch(messages, partition=0)
    several = ayder.topic(f"{prefix}.*,{prefix}-c")
    expected = [record for name in names for record in ayder.topic(name).read()]
    assert sorted(several.read(), key=lambda record: record.topic.replace("-", "/")) == expected
    assert len(list(several.read(limit=3))) == 3
    assert [(record.topic, record.timestamp_ms) for record in several.read(-2)] == [(names[1], 8), (names[0], 9)]
    assert texts(several.read(key="k")) == ["é"] * 3
    for arguments in ({"start": 0}, {"partition": 0}):
        with pytest.raises(ValueError, match="single topic"):
            list(several.read(**arguments))


def test_a_page_gives_the_records_that_were_sent(ayder, prefix):
    draw = random.Random(1)
    sent = {(f"{prefix}.{name}", partition): [] for name in "ab" for partition in (0, 1)}
    for topic, partition in [*sent, *draw.choices(list(sent), k=8)]:
        keys = draw.choice([[b""], [b"", b"\n", b"key"]])
        headers = draw.choice([[{}], [{}, {"h": "1"}, {"h": "é"}]])
        batch = [(draw.choice([b"", b"\n", b"\xff"]), draw.choice(keys), draw.choice(headers)) for _ in range(draw.randint(1, 5))]
        ayder.topic(topic).send_batch([Message(*fields) for fields in batch], partition=partition)
        sent[topic, partition] += batch

    received = {place: [] for place in sent}
    for record in ayder.topic(f"{prefix}.*").read(page_size=25):
        received[record.topic, record.partition].append((record.value, record.key, dict(record.headers)))
        record.headers["changed"] = "by the program"
    assert received == sent


def test_a_page_in_another_format_is_not_taken_for_an_empty_one():
    with pytest.raises(ValueError, match="frames"):
        decode_page(b'{"messages":[{"value":"a"}],"next_cursor":"c","truncated":false,"topic_ids":{}}\n')


def test_a_group_outlives_new_deleted_and_recreated_topics(ayder, prefix, caplog):
    group = ayder.group(prefix)
    for name in "abc":
        ayder.topic(f"{prefix}.{name}").send(name)
    records = group.read(f"{prefix}.*", follow=True)
    processed = [next(records) for _ in range(3)]
    ayder.topic(f"{prefix}.a").delete()
    ayder.topic(f"{prefix}.b").delete()
    ayder.topic(f"{prefix}.b").send("again")
    assert next(records).text == "again"
    assert f"topic {prefix}.a was deleted" in caplog.text
    group.commit(*processed)
    assert texts(group.read(f"{prefix}.*")) == ["again"]


@pytest.mark.parametrize("suffix", ["", "*"])
@pytest.mark.parametrize("history", [[], ["old"]])
def test_a_restart_with_default_from_skips_nothing(ayder, prefix, suffix, history):
    topic = ayder.topic(prefix)
    topic.create(2)
    for value in history:
        topic.send(value)
    read = partial(ayder.group(prefix).read, prefix + suffix, default_from="latest")
    assert texts(read()) == []
    topic.send("meanwhile")
    assert texts(read()) == ["meanwhile"]
    assert texts(read()) == ["meanwhile"], "starting to read must not commit a record"


def test_default_from_does_not_hide_a_missing_topic_or_a_wrong_value(ayder, prefix):
    with pytest.raises(NotFound):
        list(ayder.group(prefix).read(prefix, default_from="latest"))
    with pytest.raises(ValueError, match="default_from"):
        list(ayder.group(prefix).read(prefix, default_from="newest"))


@pytest.mark.parametrize("suffix", ["", "*"])
def test_with_latest_an_unhandled_record_of_a_later_topic_comes_again(ayder, prefix, suffix, monkeypatch):
    def publish_once_waiting(*_message):
        ayder.topic(prefix).send("unhandled")

    monkeypatch.setattr("ayder.client.requests.following.RETRY_INTERVAL_S", 0.01)
    monkeypatch.setattr("ayder.client.reading.logger.warning", publish_once_waiting)
    read = partial(ayder.group(prefix).read, prefix + suffix, default_from="latest")
    assert texts(read(follow=True, limit=1)) == ["unhandled"]
    assert texts(read()) == ["unhandled"]


@pytest.mark.parametrize("suffix", ["", "*"])
@pytest.mark.parametrize("default_from", ["earliest", "latest"])
def test_a_restarted_group_is_told_of_records_that_were_deleted_at_offset_0(ayder, prefix, suffix, default_from, caplog):
    group = ayder.group(prefix)
    ayder.topic(prefix).send("handled", partition=0)
    group.commit(*group.read(prefix))
    ayder.topic(prefix).send("lost", partition=1)
    ayder.api("POST", "/broker/delete-before", {"topic": prefix, "partition": 1, "before_offset": 1})
    assert texts(group.read(prefix + suffix, default_from=default_from)) == []
    assert caplog.text.count(f"partition 1 of topic {prefix} resumes at offset 1") == 1


def test_a_name_or_pattern_without_a_topic_gets_one_warning(ayder, prefix, caplog):
    ayder.topic(prefix).send("a")
    assert texts(ayder.group(prefix).read(f"{prefix},{prefix}.*", idle_timeout=0.01)) == ["a"]
    (warning,) = caplog.messages
    assert warning.startswith(f"{prefix}.* matches no topic")
