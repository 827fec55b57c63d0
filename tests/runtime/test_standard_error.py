"""The buffer of standard error, in front of a pipe that is read late or never."""

import logging
import os
import select
import sys
import threading

import pytest

from ayder.config.settings import LoggingConfig
from ayder.node.monitoring.logs import set_up_logging
from ayder.runtime import standard_error
from ayder.runtime.standard_error import Dropped, LineWriter
from tests.support.in_process import running
from tests.support.pipes import FullPipe
from tests.support.waiting import HANG_S


@pytest.fixture
def pipe(monkeypatch):
    monkeypatch.setattr(standard_error, "BUFFER_BYTES", 2000)
    monkeypatch.setattr(standard_error, "dropped", Dropped())
    monkeypatch.setattr(standard_error.atexit, "register", lambda *_: None)
    pipe = FullPipe()
    yield pipe
    os.close(pipe.reader)
    os.close(pipe.writer)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_audit_lines_are_dropped_last_and_the_rest_keeps_its_order(pipe, is_blocking):
    os.set_blocking(pipe.writer, is_blocking)
    counts = Dropped()
    writer = LineWriter(pipe.writer, counts)
    lines = [f"{number:099}" for number in range(40)]
    for number, line in enumerate(lines):
        writer.add(f"{line}\n".encode(), is_audit=number % 2 == 1)
    assert not writer.drain(0)
    assert (counts.lines, counts.audit_lines) == (15, 5)
    assert pipe.read(writer) == lines[:10] + lines[11:31:2]

    writer.add(b"again\n", is_audit=False)
    assert pipe.read(writer) == ["again"]


def test_a_line_waits_for_a_full_pipe_that_does_not_block(pipe, monkeypatch):
    os.set_blocking(pipe.writer, False)
    was_refused, write = threading.Event(), os.write

    def watched_write(descriptor, data):
        try:
            return write(descriptor, data)
        except BlockingIOError:
            was_refused.set()
            raise

    monkeypatch.setattr(os, "write", watched_write)
    writer = LineWriter(pipe.writer, Dropped())
    writer.add(b"late\n", is_audit=False)
    assert was_refused.wait(HANG_S)
    assert pipe.read(writer) == ["late"]


def test_lines_for_a_reader_that_has_exited_are_counted():
    reader, descriptor = os.pipe()
    os.close(reader)
    counts = Dropped()
    writer = LineWriter(descriptor, counts)
    writer.add(b"lost\n", is_audit=True)
    assert writer.drain(HANG_S)
    os.close(descriptor)
    assert (counts.lines, counts.audit_lines) == (0, 1)


@pytest.fixture
def stream(pipe):
    with open(pipe.writer, "w", closefd=False) as stream:
        yield stream


async def test_a_node_reports_what_it_dropped_from_every_source(pipe, stream, monkeypatch):
    async with running() as client:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stderr", stream)
            patch.setattr(logging.getLogger(), "handlers", [])
            earlier = logging.getLogger("a.library")
            patch.setattr(earlier, "handlers", [logging.StreamHandler(stream)])
            patch.setattr(earlier, "propagate", False)
            set_up_logging(LoggingConfig())
            assert (await client.get("/ready"))["warnings"] == []

            print("x" * 1000, file=sys.stderr)
            print("printed", "in parts", file=sys.stderr)
            earlier.error("from a library")
            logging.getLogger("ayder.test").exception("with a traceback", exc_info=ValueError())
            for _ in range(3):
                logging.getLogger("ayder.audit").info("y" * 500)

            (warning,) = (await client.get("/ready"))["warnings"]
            assert "1 of the audit log, 3 others" in warning
            metrics = (await client.call("GET", "/metrics")).body.decode().splitlines()
            assert {"ayder_stderr_dropped_lines_total 3.0", "ayder_stderr_dropped_audit_lines_total 1.0"} <= set(metrics)
            *kept, report = pipe.read(standard_error.install())
            assert [line[-1] for line in kept] == ["x", "y", "y"]
            assert report.endswith("lines=3 audit_lines=1")

        standard_error.dropped.last_at -= 600
        assert (await client.get("/ready"))["warnings"] == []


def test_no_write_is_so_large_that_a_pipe_could_mix_it_with_another(pipe, monkeypatch):
    sizes, write = [], os.write

    def measured_write(descriptor, data):
        if descriptor == pipe.writer:
            sizes.append(len(data))
        return write(descriptor, data)

    monkeypatch.setattr(standard_error, "BUFFER_BYTES", 100_000)
    monkeypatch.setattr(os, "write", measured_write)
    writer = LineWriter(pipe.writer, Dropped())
    for _ in range(100):
        writer.add(b"x" * 99 + b"\n", is_audit=False)
    assert len(pipe.read(writer)) == 100
    assert max(sizes) <= select.PIPE_BUF
