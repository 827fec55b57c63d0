"""``read`` on a real node, with old records deleted before each of its requests in turn."""

import itertools
import uuid
from datetime import timedelta

import pytest

from ayder.client import Client, Invalid, reading
from ayder.client.requests.following import Following

pytestmark = pytest.mark.slow

RECORDS, LOG_START = 8, 5


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(reading, "PAGE", 2)
    monkeypatch.setattr(reading, "_MIN_FILTERED_PAGE", 1)


def read_with_deletion(ayder: Client, step: int, start, **options):
    """Return the (partition, offset) pairs of a read, or ``None`` if it made no request with the number ``step``."""
    topic = ayder.topic(uuid.uuid4().hex)
    topic.create(2)
    with topic.producer() as producer:
        for offset, partition in itertools.product(range(RECORDS), range(2)):
            producer.send("x", key=f"k{offset % 2}", partition=partition, timestamp_ms=1 + offset)
    requests, execute = itertools.count(), Following.execute

    def delete_first(following, call):
        if next(requests) == step:
            for partition in range(2):
                ayder.api(
                    "POST", "/broker/delete-before", {"topic": topic.name, "partition": partition, "before_offset": LOG_START}
                )
        return execute(following, call)

    found = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Following, "execute", delete_first)
        for record in topic.read(start, **options):
            found.append((record.partition, record.offset))
            if options.get("follow") and found[-1] == (1, RECORDS - 1):
                break
    topic.delete()
    return found if next(requests) > step else None


@pytest.mark.parametrize("start", ["earliest", timedelta(hours=1), -8])
@pytest.mark.parametrize("options", [{}, {"key": "k1"}, {"partition": 1, "follow": True}], ids=str)
def test_a_read_without_an_offset_returns_every_record_that_is_left(ayder, start, options):
    partitions = [1] if "partition" in options else [0, 1]
    offsets = range(LOG_START, RECORDS, 2 if "key" in options else 1)
    for step in itertools.count():
        found = read_with_deletion(ayder, step, start, **options)
        if found is None:
            break
        assert len(found) == len(set(found))
        assert sorted(place for place in found if place[1] >= LOG_START) == list(itertools.product(partitions, offsets))
    assert step > 3


def test_the_gap_is_logged(ayder, caplog):
    assert read_with_deletion(ayder, 1, "earliest", partition=0) == [(0, offset) for offset in (0, 1, 5, 6, 7)]
    assert "resumes at offset 5" in caplog.text


@pytest.mark.parametrize("step", [0, 1])
@pytest.mark.parametrize("key", [None, "k1"])
def test_a_read_from_an_offset_fails(ayder, step, key):
    with pytest.raises(Invalid, match="offset_out_of_range"):
        read_with_deletion(ayder, step, 0, partition=0, key=key)
