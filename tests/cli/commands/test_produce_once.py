"""``ayder produce --once`` stores each record once, whatever happens to the command or its input."""

import os
import random
import sys
import threading

import pytest

from ayder.cli.commands.data import produce
from ayder.cli.main import main
from ayder.cli.parsing import json_input
from ayder.cli.parsing.record_input import Batch
from ayder.cli.remote.session import Node
from ayder.client import Forbidden, OutcomeUnknown

pytestmark = pytest.mark.usefixtures("node")
LINES = [b"customer-%d:row %d\n" % (number, number) for number in range(40)]


def load(cli, topic, data, *flags):
    return cli("produce", topic, "--once", "import", "--batch", "7", *flags, stdin=data)


def stored(cli, topic):
    return sorted(cli("consume", topic, "--format", r"%k:%v\n").out.splitlines(keepends=True))


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
def test_a_growing_input_with_failures_at_any_request(seed, cli, monkeypatch):
    chance, ask, topic = random.Random(seed), Node.json, f"once.{seed}"

    def unreliable(node, call, timeout_s=None):
        fate = chance.random()
        if fate < 0.08:
            raise OutcomeUnknown("the request was lost")
        response = ask(node, call, timeout_s)
        if fate < 0.2:
            raise OutcomeUnknown("the response was lost")
        return response

    with monkeypatch.context() as patched:
        patched.setattr(Node, "json", unreliable)
        codes = {load(cli, topic, b"".join(LINES[:count]), "-K", ":").code for count in sorted(chance.sample(range(40), 10))}
    assert 3 in codes and codes <= {0, 3}
    assert load(cli, topic, b"".join(LINES), "-K", ":").code == 0
    assert stored(cli, topic) == sorted(LINES)


@pytest.mark.slow
def test_a_changed_or_shorter_input_stores_nothing(cli):
    assert load(cli, "once.changed", b"".join(LINES), "-K", ":").code == 0
    for lines in ([b"new:row\n", *LINES], LINES[::-1], LINES[1:], [*LINES[:-1], LINES[-1][:-1] + b"0\n"]):
        assert load(cli, "once.changed", b"".join(lines), "-K", ":").code == 1
    assert load(cli, "once.changed", b"".join(LINES), "-K", "-").code == 1
    assert stored(cli, "once.changed") == sorted(LINES)


def test_a_single_record_with_another_key_is_not_reported_as_stored(cli):
    codes = [load(cli, "once.key", b"", "-p", "0", "-k", key, "done").code for key in ("ann", "ann", "bob")]
    assert codes == [0, 0, 1] and stored(cli, "once.key") == [b"ann:done\n"]


def test_a_line_that_was_cut_off_is_stored_whole_by_the_rerun(cli):
    assert load(cli, "once.cut", b"one\ntw", "-p", "0").code == 0
    assert "record 2 was cut off" in load(cli, "once.cut", b"one\ntwo\nthree", "-p", "0").err
    assert load(cli, "once.cut", b"one\ntwo\nthree\nfour\n", "-p", "0").code == 0
    assert cli("consume", "once.cut").lines == ["one", "tw", "two", "three", "four"]


@pytest.mark.parametrize(("cut", "fragment"), [(b"b,2", '{"id":"b","n":2}'), (b"b,", '{"id":"b","n":null}')])
def test_a_csv_row_that_was_cut_off_is_stored_whole_by_the_rerun(cut, fragment, cli):
    topic = f"once.csv{len(cut)}"
    assert load(cli, topic, b"id,n\na,1\n" + cut, "--csv", "-p", "0").code == 0
    assert "record 2 was cut off" in load(cli, topic, b"id,n\na,1\nb,25\n", "--csv", "-p", "0").err
    assert cli("consume", topic).lines == ['{"id":"a","n":1}', fragment, '{"id":"b","n":25}']


def test_unfinished_json_is_left_for_the_rerun(cli):
    assert load(cli, "once.json", b'{"n":1}\n{"n":', "-p", "0").code == 2
    assert load(cli, "once.json", b'{"n":1}\n{"n":2}', "-p", "0").code == 0
    assert cli("consume", "once.json").lines == ['{"n":1}', '{"n":2}']


def test_a_rejected_line_may_be_corrected(cli):
    good = b'{"value":"a"}\n' * 8
    assert load(cli, "once.fixed", good + b'{"valve":"b"}\n', "--json", "-p", "0").code == 1
    assert load(cli, "once.fixed", good + b'{"value":"b"}\n', "--json", "-p", "0").code == 0
    assert cli("consume", "once.fixed").lines == ["a"] * 8 + ["b"]


@pytest.mark.slow
def test_a_deleted_topic_is_loaded_again(cli):
    for _ in range(2):
        cli("topic", "rm", "once.deleted")
        cli("topic", "new", "once.deleted")
        assert load(cli, "once.deleted", b"".join(LINES), "-K", ":").code == 0
        assert stored(cli, "once.deleted") == sorted(LINES)


def test_only_one_of_two_concurrent_runs_continues(cli, monkeypatch):
    def overtaken(*_):
        yield Batch([b"a"], 1)
        monkeypatch.setattr(produce, "_batches", batches)
        assert load(cli, "once.twice", b"a\nb\nc\n", "-p", "0").code == 0
        yield Batch([b"b"], 2)

    batches = produce._batches
    monkeypatch.setattr(produce, "_batches", overtaken)
    assert "another run" in load(cli, "once.twice", b"", "-p", "0").err
    assert cli("consume", "once.twice").lines == ["a", "b", "c"]


def test_without_the_kv_scope_idempotency_keys_still_protect_a_rerun(cli, monkeypatch):
    ask = Node.json

    def produce_only(node, call, timeout_s=None):
        if call.path.startswith("/kv/"):
            raise Forbidden("no scope", code="forbidden")
        return ask(node, call, timeout_s)

    with monkeypatch.context() as patched:
        patched.setattr(Node, "json", produce_only)
        assert "kv:ayder-once" in load(cli, "once.scope", b"".join(LINES[:14]), "-K", ":").err
        result = load(cli, "once.scope", b"".join(LINES[:21]), "-K", ":", "--linger", "1ms", "-q")
        assert result.code == 0 and "--linger is ignored" in result.err
    assert load(cli, "once.scope", b"".join(LINES), "-K", ":").code == 0
    assert stored(cli, "once.scope") == sorted(LINES)


def test_a_csv_row_that_changes_a_column_type_is_explained(cli):
    assert load(cli, "once.types", b"id,n\n1,1\n", "--csv").code == 0
    result = load(cli, "once.types", b"id,n\n1,1\nA12,2\n", "--csv")
    assert result.code == 1 and "inferred type" in result.err
    assert cli("consume", "once.types").lines == ['{"id":1,"n":1}']


@pytest.mark.sampled
@pytest.mark.parametrize("flags", [("--linger", "1ms"), ("--batch", "2")], ids=["linger", "batch"])
def test_records_from_a_slow_pipe_are_sent_early_and_a_rerun_skips_them(flags, cli, monkeypatch):
    topic, ask, (reading, writing) = f"once.slow{flags[0]}", Node.json, os.pipe()
    os.set_blocking(reading, False)  # so that waiting for more input fails instead of hanging
    chunks = [b"c\nd\n"]

    def write_more_when_stored(node, call, timeout_s=None):
        response = ask(node, call, timeout_s)
        if call.path.endswith("/produce-ndjson"):
            if not chunks:
                raise OutcomeUnknown("the response was lost")
            pipe.write(chunks.pop())
        return response

    with open(reading) as stdin, open(writing, "wb", buffering=0) as pipe, monkeypatch.context() as patched:
        patched.setattr(json_input, "_READ_AHEAD_S", 0)
        patched.setattr(Node, "json", write_more_when_stored)
        patched.setattr(sys, "stdin", stdin)
        pipe.write(b"a\nb\n")
        assert main(["produce", topic, "--once", "import", "-p", "0", *flags]) == 3
    assert load(cli, topic, b"a\nb\nc\nd\ne\n", "-p", "0").code == 0
    assert cli("consume", topic).lines == list("abcde")


def test_a_rejection_is_not_blamed_on_a_changed_input(cli):
    assert "valve" in load(cli, "once.rejected", b'{"valve":"b"}\n', "--json").err


@pytest.mark.slow
def test_without_the_kv_scope_a_pause_in_the_input_does_not_end_a_batch(cli, monkeypatch):
    ask = Node.json
    reading, writing = os.pipe()

    def produce_only(node, call, timeout_s=None):
        if call.path.startswith("/kv/"):
            ending.start()
            raise Forbidden("no scope", code="forbidden")
        return ask(node, call, timeout_s)

    def end_input():
        os.write(writing, b"e\n")
        os.close(writing)

    ending = threading.Timer(0.3, end_input)
    os.write(writing, b"a\nb\nc\nd\n")
    with open(reading) as stdin, monkeypatch.context() as patched:
        patched.setattr(json_input, "_READ_AHEAD_S", 0)
        patched.setattr(Node, "json", produce_only)
        patched.setattr(sys, "stdin", stdin)
        assert main(["produce", "once.paused", "--once", "import", "-p", "0", "--linger", "1ms"]) == 0
    assert "5 of them were already stored" in load(cli, "once.paused", b"a\nb\nc\nd\ne\n", "-p", "0").err
    assert cli("consume", "once.paused").lines == list("abcde")
