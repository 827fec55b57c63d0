"""Cursors and queue receipts: round trips, and nothing but the documented error for any other text."""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.broker.state.topics import TopicCatalogue
from ayder.http.parsing.cursors import TopicCursors, _issued
from ayder.model.commands import CreateTopic, Retention
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import read_receipts, write_receipts
from ayder.model.records import TopicPosition
from tests.fuzz.damage import damaged
from tests.support.drawn import drawn

TOPIC = TopicCatalogue().create(CreateTopic("t", 4, "sealed", Retention(), None, 9, 9), 3)
CURSORS = TopicCursors(TOPIC, "00" * 16, TOPIC.partitions)
INT64 = (1 << 63) - 1
OFFSETS = st.sampled_from([0, 127, 128, INT64]) | st.integers(0, INT64)
POSITIONS = st.builds(TopicPosition, st.tuples(*[OFFSETS] * 4), st.integers(0, 3))


def content_of(position):
    return urlsafe_b64decode(CURSORS.cursor(position) + b"==")[:-2]


def with_checksum(content):
    return urlsafe_b64encode(content + (crc32(content) & 0xFFFF).to_bytes(2, "little")).rstrip(b"=")


@drawn(30)
@given(POSITIONS)
def test_cursors_round_trip_up_to_the_largest_offset(position):
    text = CURSORS.cursor(position)
    _issued.clear()  # so that it is decoded
    assert CURSORS.position(text) == position


@pytest.mark.slow
@drawn(120)
@given(damaged(POSITIONS.map(content_of)).map(with_checksum) | damaged(POSITIONS.map(CURSORS.cursor)))
def test_a_damaged_cursor_is_refused_or_is_a_valid_position(text):
    """With a correct checksum the damage reaches the decoder behind it."""
    try:
        position = CURSORS.position(text)
    except AyderError as error:
        assert error.code in (ErrorCode.INVALID_REQUEST, ErrorCode.EPOCH_CHANGED)
        return
    assert 0 <= position.turn < 4
    assert 1 <= len(position.offsets) <= 4
    assert all(0 <= offset <= INT64 for offset in position.offsets)


def test_base_and_difference_cannot_add_up_to_more_than_63_bits():
    largest = content_of(TopicPosition((INT64,) * 4, 0))
    with pytest.raises(AyderError, match="is not a valid cursor"):
        CURSORS.position(with_checksum(largest[:-1] + b"\1"))


LEASES = st.tuples(
    st.sampled_from([0, 1, 1023]), st.integers(0, 5) | OFFSETS, st.integers(1, 3), st.sampled_from([1, 2, (1 << 48) - 1])
)


def receipts_of(leases):
    return [receipt.decode() for lease in leases for receipt in write_receipts(*lease)]


@pytest.mark.slow
@drawn(50)
@given(st.lists(LEASES, min_size=1, max_size=4).map(receipts_of).flatmap(st.permutations))
def test_receipts_round_trip_in_any_order(receipts):
    assert receipts_of(read_receipts(receipts)) == receipts


@pytest.mark.slow
@drawn(80)
@given(st.lists(damaged(st.just("0123456789abcdef" * 2), st.text("0fFg \n\t_+é\u0663", max_size=3)), min_size=1, max_size=3))
def test_exactly_32_hexadecimal_digits_are_a_receipt(receipts):
    invalid = [one for one in receipts if not re.fullmatch("[0-9a-fA-F]{32}", one)]
    if not invalid:
        assert receipts_of(read_receipts(receipts)) == [one.lower() for one in receipts]
        return
    with pytest.raises(ValueError) as caught:
        read_receipts(receipts)
    assert str(caught.value) in invalid
