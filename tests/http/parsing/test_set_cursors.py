"""The formats of a cursor of several topics, and of an assignment. Programs keep them across releases."""

from random import Random
from zlib import crc32

import pytest

from ayder.broker.sharing.assignments import MAX_GROUP_TOPICS, Assignment, Stamp
from ayder.http.parsing import set_cursors
from ayder.http.parsing.cursors import leb128, with_checksum
from ayder.http.parsing.set_cursors import MAX_RELATIVE_PARTITIONS, Baseline, SetCursors, SetPosition, TopicKey, decode, encode
from ayder.model.errors import AyderError
from ayder.model.records import partition_uid

BASELINE = Baseline(crc32(b"g"), deleted_count=4)
FIXTURES = {
    "version 2, from 0.15.0": (
        b"Am_fuQYCAwoDBQCnAgIGxg8BAACc8w",
        SetPosition({TopicKey(3, 10): {0: 5, 1: 300, 2: 7}, TopicKey(9, 2000): {0: 0}}, turn=2),
    ),
    "version 3, from 0.16.0": (
        b"A2_fuQaAgAz2ttAOBAMKAQGsAgbGDwIAAAeAgICAgCDy4Q",
        SetPosition({TopicKey(3, 10): {1: 300}, TopicKey(9, 2000): {0: 0, 7: 1 << 40}}, partition_uid(3, 0), BASELINE),
    ),
}


def relative(topics, offset=1):
    return SetPosition({TopicKey(100 * n + 1, n << 20): {n % 8: offset} for n in range(topics)}, 0, BASELINE)


def decoded(cursors, text, group="g", cluster_id="c"):
    return cursors.decode(text, cluster_id, group, "cursor", lambda: None)


@pytest.mark.parametrize(("text", "position"), FIXTURES.values(), ids=FIXTURES)
def test_a_cursor_keeps_its_meaning(text, position):
    assert decode(text, "c") == position
    assert encode(position, "c") == text


def test_a_reference_of_0_16_0_is_recognised():
    with pytest.raises(AyderError, match="no longer has"):
        decoded(SetCursors(), with_checksum(b"\4" + bytes(16)))


def test_a_compressed_assignment_of_0_16_0_keeps_its_meaning():
    uids = frozenset(partition_uid(topic_id, number) for topic_id in range(2, 602, 2) for number in (0, 7))
    assert Assignment.parse("1.2.3_eJwz0rMw1DUaJUaJUWKUGCWGEQEAQk8gKw") == (Stamp(1, 2, 3), uids)


def test_an_assignment_of_scattered_partitions_fits_in_a_request_line():
    random = Random(1)
    topic_ids = random.sample(range(1, 1_000_000), MAX_GROUP_TOPICS)
    uids = frozenset(partition_uid(topic_id, number) for topic_id in topic_ids for number in random.sample(range(8), 3))
    text = str(Assignment(Stamp(1, 2, 3), uids))
    assert len(text) < 6000
    assert Assignment.parse(text).uids == uids


def test_the_longest_relative_cursor_fits_in_a_response_head_of_nginx():
    position = relative(MAX_RELATIVE_PARTITIONS, offset=1 << 62)
    text = SetCursors().issue(position, "c")
    assert len(text) < 3500
    assert decoded(SetCursors(), text) == position


@pytest.mark.parametrize("topics", [1, MAX_RELATIVE_PARTITIONS + 1])
@pytest.mark.parametrize("other", [{"group": "h"}, {"group": ""}, {"cluster_id": "restored"}])
def test_a_relative_cursor_works_only_with_its_group_and_cluster(topics, other):
    cursors = SetCursors()
    text = cursors.issue(relative(topics), "c")
    assert decoded(cursors, text) == relative(topics)
    with pytest.raises(AyderError):
        decoded(cursors, text, **other)


def test_the_oldest_references_are_forgotten_first(monkeypatch):
    monkeypatch.setattr(set_cursors, "_CACHED_PARTITIONS", 0)
    monkeypatch.setattr(set_cursors, "MAX_REFERENCED_BYTES", 6000)
    cursors = SetCursors()
    first, second, _ = [cursors.issue(relative(200, offset), "c") for offset in (1, 2, 3)]
    assert decoded(cursors, second) == relative(200, 2)
    with pytest.raises(AyderError, match="no longer has"):
        decoded(cursors, first)


@pytest.mark.parametrize("numbers", [[], [0, 1], [0, 1, 2, 0, 0, 1, 0, 0], [0, 1, 2, 1, 0, 0], [0, 1, 2, 1, 0, 1 << 62, 0, 0]])
def test_a_relative_cursor_that_no_node_has_issued_is_refused(numbers):
    text = with_checksum(b"\3" + crc32(b"c").to_bytes(4, "little") + b"".join(leb128[number] for number in numbers))
    with pytest.raises(AyderError, match="not a valid cursor"):
        decode(text, "c")
