"""A checkpoint that is decoded in pieces gives the same image as msgspec alone, and its memory is freed meanwhile."""

import sys
from pathlib import Path

import msgspec
import pytest

from ayder.broker.state import piecewise_decoder
from ayder.broker.state.checkpoint import StateImage, StateSummary, decode_image, decode_summary, without_membership
from ayder.model.errors import CorruptLog
from ayder.runtime import platform
from ayder.storage.snapshots.checkpoints import checkpoint_parts, read_checkpoint, read_in_parts

FIXTURES = Path(__file__).parents[2] / "storage/fixtures"
PREFIX = b"AYSTATE\x0b"


@pytest.mark.sampled
@pytest.mark.parametrize("path", sorted(FIXTURES.glob("0.*/**/*.ckp")), ids=lambda path: str(path.relative_to(FIXTURES)))
def test_every_way_to_decode_a_released_checkpoint_agrees(path, monkeypatch):
    monkeypatch.setattr(piecewise_decoder, "PIECE_BYTES", 16)
    _, state = read_checkpoint(path.read_bytes())
    expected = msgspec.msgpack.decode(state[len(PREFIX) :], type=StateImage)
    buffer = memoryview(bytearray(state))

    def overwrite(length):
        buffer[:length] = b"\xc1" * length

    assert decode_image(buffer, overwrite) == expected
    assert decode_summary(state) == StateSummary(*[getattr(expected, name) for name in StateSummary.__struct_fields__])
    assert decode_image(without_membership(state)) == msgspec.structs.replace(expected, membership=b"", membership_index=0)


def test_a_large_image_that_lacks_fields_is_rejected(monkeypatch):
    monkeypatch.setattr(piecewise_decoder, "PIECE_BYTES", 1)
    with pytest.raises(CorruptLog, match="only 2 fields"):
        decode_image(PREFIX + msgspec.msgpack.encode([1, 2]))


def large_image(pages=(), groups=None):
    topic = [1, "t", "sealed", None, [], {}, 8, 1000, 1, [[0, 0, 0, 0, {}, [0, pages]]]]
    return PREFIX + msgspec.msgpack.encode([1, 1, 1, b"", 2, [], [topic], groups or {}])


@pytest.mark.parametrize(
    "part", [{"pages": [bytes(500)] * 40}, {"groups": dict.fromkeys("abcdefghij", dict.fromkeys(range(99), 1 << 40))}]
)
def test_no_piece_is_large(part, monkeypatch):
    monkeypatch.setattr(piecewise_decoder, "PIECE_BYTES", 1000)
    state, positions = large_image(**part), []
    decode_image(state, positions.append)
    assert max(end - start for start, end in zip([0, *positions], [*positions, len(state)], strict=True)) <= 2000


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("measure", [platform.anonymous_bytes, platform.data_segment_bytes])
def test_the_decoded_part_of_a_large_checkpoint_is_returned_to_the_system(measure):
    data = b"".join(checkpoint_parts(1, b"x" * (16 << 20)))
    checkpoint = read_in_parts("large", len(data), [data[:100], data[100:]])
    before = measure()
    checkpoint.discard_prefix((15 << 20) + 1)
    assert before - measure() > 10 << 20
    assert checkpoint.state[15 << 20 :] == b"x" * (1 << 20)


@pytest.mark.parametrize("end", [b"", b"y", b"xx"])
def test_a_large_checkpoint_with_another_end_is_rejected(end):
    data = b"".join(checkpoint_parts(1, b"x" * (2 << 20)))
    with pytest.raises(CorruptLog, match="checksum"):
        read_in_parts("large", len(data), [data[:-1], end])
