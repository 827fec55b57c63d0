"""What a writer learns about the reader of a pipe or a Unix socket."""

import os
import random
import select
import socket
import sys
from itertools import accumulate

import pytest

from ayder.cli.output.pipes import pipe_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports what is unread")


@pytest.fixture(params=["pipe", "socket"])
def ends(request):
    descriptors = os.pipe() if request.param == "pipe" else [end.detach() for end in socket.socketpair()]
    with open(descriptors[0], "rb", buffering=0) as reader, open(descriptors[1], "wb") as writer:
        yield reader, writer


def act_when_all_is_written(monkeypatch, actions):
    """Replace each of the writer's pauses by the next action of its reader."""
    monkeypatch.setattr("ayder.cli.output.pipes.time", type("Time", (), {"sleep": lambda _seconds: next(actions)}))


@pytest.mark.parametrize("seed", range(5))
def test_the_count_follows_the_reader_text_by_text(ends, monkeypatch, seed):
    reader, writer = ends
    draw = random.Random(seed)
    texts = [bytes(draw.choice([1, 20, 200, 700, 3000, 5000])) for _ in range(6)]
    act_when_all_is_written(monkeypatch, (reader.read(len(text)) for text in texts))
    assert list(pipe_of(writer.fileno()).write_until_read(texts)) == list(accumulate(map(len, texts)))


def test_what_a_reader_leaves_at_its_exit_is_not_counted(ends, monkeypatch):
    reader, writer = ends
    act_when_all_is_written(monkeypatch, (action() for action in (lambda: reader.read(2), reader.close)))
    counts = pipe_of(writer.fileno()).write_until_read([b"1\n", b"2\n", b"3\n"])
    assert next(counts) == 2
    with pytest.raises(BrokenPipeError):
        next(counts)


def test_a_reader_that_takes_everything_and_exits_at_once_is_counted(ends, monkeypatch):
    reader, writer = ends
    act_when_all_is_written(monkeypatch, ((reader.read(4), reader.close()) for _ in range(1)))
    assert list(pipe_of(writer.fileno()).write_until_read([b"1\n", b"2\n"])) == [4]


def test_a_socket_that_is_shut_down_for_reading_has_no_reader():
    reader, writer = socket.socketpair()
    with reader, writer:
        reader.shutdown(socket.SHUT_RD)
        with pytest.raises(BrokenPipeError):
            list(pipe_of(writer.fileno()).write_until_read([b"1\n"]))


def test_no_write_divides_a_line(ends, monkeypatch):
    reader, writer = ends
    writes = []
    write = os.write

    def write_and_read(descriptor, data):
        count = write(descriptor, data)
        writes.append(reader.read(count))
        return count

    monkeypatch.setattr(os, "write", write_and_read)
    lines = [b"x" * (select.PIPE_BUF // 3) + b"\n"] * 7
    list(pipe_of(writer.fileno()).write_until_read(lines))
    assert {piece[-1:] for piece in writes} == {b"\n"}
