"""Commands and blocks: the version 1 encoding is stable, blocks round-trip, and unknown content is never skipped."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.model.commands import (
    BLOCK_HEADER_BYTES,
    COMMAND_HEADER_BYTES,
    RUN,
    BatchHead,
    BeginOwners,
    ClaimPartitions,
    Command,
    CommitOffset,
    CommitOffsets,
    CorrectClock,
    CreateCheckedPriorityTopic,
    CreateCheckedTopic,
    CreatePriorityTopic,
    CreateTopic,
    DeleteQueue,
    DeleteStream,
    DeleteTopic,
    Erase,
    EraseOwned,
    EraseWithCopies,
    ErasingStep,
    GrowTopic,
    Guard,
    PutQueue,
    PutStream,
    RaiseLevel,
    RequireLevel,
    Retention,
    SetIdempotencyBudget,
    SetIdempotencyPolicy,
    SetJobRetention,
    SetQueueFilter,
    SetQueueLimits,
    SetQueuePatternFilter,
    SetRetention,
    SetStreamState,
    SetTopicSchema,
    StreamStep,
    TrimPartitions,
    decode_block,
    encode_block,
    encode_command,
)
from ayder.model.errors import CorruptLog
from ayder.model.runs import Run, encode_values
from tests.model.sample_commands import COMMANDS
from tests.support.drawn import drawn

GOLDEN = Path(__file__).parent / "golden"

TAGS = {
    CreateTopic: 2, DeleteTopic: 3, CommitOffsets: 4, SetRetention: 5, TrimPartitions: 6, BatchHead: 7, PutStream: 12,
    DeleteStream: 13, SetStreamState: 14, StreamStep: 15,
    SetTopicSchema: 16, CreateCheckedTopic: 17, RaiseLevel: 19, CorrectClock: 20, Guard: 21, PutQueue: 24,
    ClaimPartitions: 26, DeleteQueue: 27, GrowTopic: 28, Erase: 29,
    EraseWithCopies: 41, ErasingStep: 30, SetIdempotencyPolicy: 31,
    RequireLevel: 33, SetJobRetention: 34, SetQueueLimits: 35, SetQueueFilter: 36, CreatePriorityTopic: 37,
    CreateCheckedPriorityTopic: 38, SetIdempotencyBudget: 39, SetQueuePatternFilter: 42, BeginOwners: 43, EraseOwned: 44,
}  # fmt: skip


@pytest.mark.sampled
@pytest.mark.parametrize("name", COMMANDS)
def test_version_1_of_every_command_matches_its_golden_file(name: str) -> None:
    stored = bytes.fromhex((GOLDEN / f"command-{name}.hex").read_text())
    tag, body = encode_command(COMMANDS[name])
    assert (tag, body) == (stored[0], stored[1:])
    assert tag == TAGS[type(COMMANDS[name])]
    (_, _, _, read) = next(decode_block(encode_block([(stored[0], stored[1:])])))
    assert read == COMMANDS[name]


def test_every_command_has_a_golden_file() -> None:
    import typing

    assert {type(command) for command in COMMANDS.values()} == set(typing.get_args(Command)) == set(TAGS)


def test_the_block_encoding_matches_its_golden_file() -> None:
    block = encode_block([(RUN, encode_values(1, 0, [b"a", b"bc"])), encode_command(DeleteTopic("orders"))])
    assert block == bytes.fromhex((GOLDEN / "block.hex").read_text())


names = st.text(min_size=1, max_size=8)
numbers = st.integers(0, 1023)
offsets = st.integers(-1, 2**63 - 1)
commands = st.one_of(
    st.builds(DeleteTopic, names),
    st.builds(PutStream, names, st.integers(0, 2**63 - 1), st.binary(max_size=30)),
    st.builds(DeleteStream, names),
    st.builds(SetStreamState, names, numbers, names, names),
    st.builds(StreamStep, names, numbers, numbers, st.dictionaries(numbers, numbers, max_size=3), st.binary(max_size=9), numbers),
    st.builds(BatchHead, st.integers(0, 2**48), st.binary(max_size=30), st.integers(1, 9)),
    st.builds(
        CommitOffsets,
        st.lists(st.builds(CommitOffset, st.integers(1, 99), numbers, names, offsets, st.booleans()), max_size=3).map(tuple),
    ),
    st.builds(SetRetention, names, st.none() | numbers, st.builds(Retention, st.none() | st.integers(0, 2**63 - 1))),
)
slots = st.lists(commands | st.lists(st.binary(max_size=9), min_size=1, max_size=4), max_size=8)


@pytest.mark.slow
@drawn(80)
@given(slots)
def test_a_block_round_trips(parts: list[Command | list[bytes]]) -> None:
    block = encode_block([(RUN, encode_values(1, 2, p)) if isinstance(p, list) else encode_command(p) for p in parts])
    found: list[Command | list[bytes]] = []
    end = BLOCK_HEADER_BYTES
    for tag, position, length, command in decode_block(block):
        assert position == end + COMMAND_HEADER_BYTES
        end = position + length
        if command is None:
            assert tag == RUN
            run = Run(block[position:end])
            found.append(run.values(0, run.count))
        else:
            found.append(command)
    assert found == parts
    assert end == len(block)


def refused(block: bytes) -> str:
    with pytest.raises(CorruptLog) as caught:
        list(decode_block(block))
    return str(caught.value)


def test_an_unknown_tag_or_version_is_rejected() -> None:
    known = encode_block([encode_command(DeleteTopic("t"))])
    assert "block version 2" in refused(b"\2" + known[1:])
    assert "tag 99 is unknown" in refused(encode_block([(99, b"\x90")]))
    newer = bytearray(known)
    newer[BLOCK_HEADER_BYTES + 1] = 2
    assert "version 2" in refused(bytes(newer))


@pytest.mark.parametrize("body", [b"", b"\x90", b"\x91\x01", b"\x91\xa1\xff", b"\xc1", b"\x91" * 5000])
def test_a_malformed_command_body_is_rejected(body: bytes) -> None:
    assert "command tag 3" in refused(encode_block([(3, body)]))


def test_a_truncated_block_is_rejected() -> None:
    block = encode_block([(RUN, encode_values(1, 0, [b"abc"])), encode_command(DeleteTopic("orders"))])
    for length in range(len(block)):
        refused(block[:length])


def test_a_run_shorter_than_its_header_is_rejected() -> None:
    """Otherwise its header fields would be read from the next command."""
    for length in (0, 1, 39):
        refused(encode_block([(RUN, bytes(length)), encode_command(DeleteTopic("a-name-long-enough-to-be-read-as-a-run"))]))
