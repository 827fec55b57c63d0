"""``Topic.create`` on an existing topic, and ``Topic.set_retention``."""

import uuid

import pytest

from ayder.client import Conflict, Invalid, NotFound

HOUR = {"ttl_ms": 3_600_000}
KEEP = {**HOUR, "keep_unfinished": True}


@pytest.fixture
def topic(ayder):
    return ayder.topic(uuid.uuid4().hex)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("existing", "wanted", "difference"),
    [
        (KEEP, {"keep_unfinished": False}, "keep_unfinished is True, not False"),
        (HOUR, {"ttl_ms": 60_000}, "ttl_ms is 3600000, not 60000"),
        (HOUR, {**HOUR, "max_bytes": 1000}, "max_bytes is 0, not 1000"),
        (None, KEEP, "ttl_ms is 0, not 3600000; keep_unfinished is False, not True"),
    ],
)
def test_create_warns_of_another_retention_until_it_is_set(topic, caplog, existing, wanted, difference):
    topic.create(1, retention=existing)
    topic.send("job")
    before = topic.info()["retention"]
    assert topic.create(retention=wanted) is False
    assert f"({difference})" in caplog.text
    assert topic.info()["retention"] == before

    caplog.clear()
    topic.set_retention(**wanted)
    topic.create(retention=wanted)
    assert not caplog.messages


@pytest.mark.parametrize(
    ("existing", "wanted"),
    [(KEEP, KEEP), (KEEP, None), (KEEP, HOUR), (HOUR, {"ttl_ms": None}), (None, {"max_bytes": 0, "keep_unfinished": False})],
)
def test_create_is_silent_if_the_given_settings_apply(topic, caplog, existing, wanted):
    topic.create(1, retention=existing)
    topic.create(retention=wanted)
    assert not caplog.messages


@pytest.mark.parametrize("wanted", [KEEP, {"ttl_ms": 0}])
def test_create_fails_if_the_topic_deletes_sooner(topic, wanted):
    topic.create(1, retention=HOUR)
    with pytest.raises(Conflict, match="deletes sooner"):
        topic.create(retention=wanted)


def test_set_retention_keeps_the_omitted_settings(topic):
    topic.create(1, retention=KEEP)
    topic.set_retention(max_bytes=1000)
    assert topic.info()["retention"] == {**KEEP, "max_bytes": 1000}


def test_set_retention_needs_one_existing_topic_and_valid_limits(ayder, topic):
    with pytest.raises(NotFound):
        topic.set_retention(**HOUR)
    with pytest.raises(ValueError, match="one topic"):
        ayder.topic("*").set_retention(**HOUR)
    topic.create(1)
    with pytest.raises(Invalid):
        topic.set_retention(ttl_ms=-1)
