"""``ayder bench``: percentiles, detection of lost records, and latency measured from each request's scheduled time."""

from __future__ import annotations

import json
import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.cli.bench.jobs import ProduceJob, check
from ayder.cli.bench.latencies import Latencies
from ayder.cli.bench.load import Load
from ayder.cli.bench.numbered_records import NumberedRecords, RecordTally
from ayder.cli.bench.queue_job import QueueJob
from ayder.client.transport.blocking_transport import BlockingTransport
from tests.cli.conftest import Cli
from tests.client.fake_cluster import LOST


@pytest.mark.slow
@given(st.lists(st.floats(0, 3000), min_size=1, max_size=50), st.floats(0, 1))
def test_percentiles_are_exact_to_a_fifth_of_a_percent(seconds: list[float], share: float) -> None:
    latencies = Latencies()
    for one in seconds:
        latencies.add(one)
    expected = sorted(seconds)[max(0, -int(-share * len(seconds) // 1) - 1)]
    assert latencies.at(share) == pytest.approx(expected, rel=0.002, abs=1e-6)


# ---- numbered records ----


@pytest.mark.parametrize("gap", [0, 1])
@pytest.mark.parametrize("batch", [1, 3])
def test_verification_accepts_the_records_that_were_sent(gap: int, batch: int) -> None:
    records, found = NumberedRecords(20, batch), RecordTally(batch)
    values = [value for request in (0, 2, 1) for value in records.body(request).split(b"\n")]
    column = (b"\n" * gap).join(values)
    cut = (20 + gap) * (len(values) // 2)  # Split in the middle of a request, as pages may be.
    for part in (column[: cut - gap], column[cut:]):
        for stretch in records.numbers(part, gap):
            found.add(*stretch)
    assert (found.records, found.twice, found.out_of_order, found.torn(), found.lost({0, 1, 2})) == (3 * batch, 0, 0, 0, 0)
    assert (found.lost({0, 1, 2, 3}), found.unacknowledged({0})) == (batch, 2)


@pytest.mark.parametrize("has_times", [False, True])
def test_a_page_from_disk_has_timestamps_where_small_runs_were_merged(has_times: bool) -> None:
    records, found = NumberedRecords(20, 1), RecordTally(1)
    values = [records.body(request) for request in range(3)]
    columns = struct.pack("<3I", 20, 40, 60) + (struct.pack("<3q", 7, 7, 8) if has_times else b"")
    body = columns + b"".join(values)
    page = struct.pack("<IIQqIBBHIII", 40 + len(body), 0, 0, 7, 3, 4 * has_times, 0, 0, 0, 0, 0) + body
    check(page, records, found)
    assert (found.records, found.lost({0, 1, 2})) == (3, 0)


def test_verification_detects_wrong_records() -> None:
    records, found = NumberedRecords(20, 3), RecordTally(3)
    lines = records.body(5).split(b"\n")
    for values in ([lines[0], lines[2]], [lines[0]]):
        for stretch in records.numbers(b"".join(values), 0):
            found.add(*stretch)
    assert (found.twice, found.out_of_order) == (1, 1)
    with pytest.raises(ValueError, match="a record that was never sent"):
        records.numbers(lines[0][:-1] + b"!", 0)


# ---- the load generator, against a server with a configurable delay ----


@contextmanager
def slow_server(halt_at: int, halt_s: float) -> Iterator[str]:
    """Responds immediately, except for one stall before a chosen request."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            peer = listener.accept()[0]
            with peer:
                on_response, received = 0, b""
                while data := peer.recv(65536):
                    received += data
                    while b"\r\n\r\n" in received:
                        head, _, rest = received.partition(b"\r\n\r\n")
                        received = rest[int(head.rpartition(b"content-length: ")[2]) :]
                        on_response += 1
                        if on_response == halt_at:
                            time.sleep(halt_s)
                        peer.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")

        thread = threading.Thread(target=serve)
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread.join()


@pytest.mark.slow
def test_requests_scheduled_during_a_stall_count_as_late() -> None:
    job = ProduceJob("t", 1, NumberedRecords(16, 1), None)
    with slow_server(halt_at=20, halt_s=0.5) as url:
        load = Load(job, lambda: url, "", 1)
        load.run(1.0, 100.0)
    assert load.records == 100 and load.statuses == {200: 100}
    assert load.latencies.longest_s >= 0.5
    assert load.latencies.at(0.6) > 0.02, "about fifty of the hundred had to wait"


@pytest.mark.slow
def test_requests_scheduled_at_the_end_are_counted() -> None:
    job = ProduceJob("t", 1, NumberedRecords(16, 1), None)
    with slow_server(halt_at=10, halt_s=0.6) as url:
        load = Load(job, lambda: url, "", 1)
        load.run(0.5, 100.0)
    assert load.records == 50 and load.latencies.at(0.5) > 0.1


def test_without_a_rate_requests_are_sent_as_fast_as_responses_arrive() -> None:
    job = ProduceJob("t", 1, NumberedRecords(16, 1), None, limit=500)
    with slow_server(halt_at=0, halt_s=0) as url:
        load = Load(job, lambda: url, "", 1)
        load.run(3600.0, None)
    assert (load.records, len(job.acknowledged)) == (500, 500)


# ---- against a node ----


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "right"),
    [
        (["produce", "--batch", "10", "-p", "2"], "acknowledged and there"),
        (["produce", "--rate", "200", "-c", "2"], "acknowledged and there"),
        (["produce", "--request", "app", "-p", "2", "--ack", "all"], "acknowledged and there"),
        (["consume", "--records", "5000", "--batch", "700"], "records there"),
        (["kv", "--reads", "50", "--keys", "20"], "keys"),
        (["queue", "--records", "1000", "--batch", "10", "-d", "20s"], "acknowledged once"),
        (["queue", "--records", "300", "--together", "-p", "2", "-d", "20s"], "acknowledged once"),
    ],
    ids=" ".join,
)
def test_a_run_verifies_its_data_and_cleans_up(words: list[str], right: str, cli: Cli, node: str, tmp_path: Path) -> None:
    file, picture = tmp_path / "run.json", tmp_path / "run.svg"
    completed = cli("bench", words[0], "-d", "300ms", "-c", "4", *words[1:], "--save", str(file), "--plot", str(picture))
    assert completed.code == 0, completed
    result = json.loads(file.read_text())
    assert result["records"] > 0 and result["failed"] == {} and result["checked"].pop(right) > 0
    assert set(result["checked"].values()) == {0}
    assert sum(result["records_by_second"]) == result["records"]
    assert ElementTree.parse(picture).getroot().tag.endswith("svg")
    named = [name for listed in ("topic", "kv", "group") for name in cli(listed, "ls").lines]
    assert [name for name in named if name.startswith("bench-")] == []
    compared = cli("bench", "compare", str(file), str(file), "--plot", str(picture))
    assert compared.code == 0 and compared.lines[1].split()[-2:] == ["1.00", "×"]


def test_app_requests_have_distinct_ids_and_a_record_key():
    job = ProduceJob("t", 4, NumberedRecords(16, 1), None, style="app")
    (first, first_headers, _), (second, second_headers, _) = job.request(0), job.request(0)
    assert (first, second) == tuple(b"POST /broker/topics/t/produce?key=user%d%%40example.org" % n for n in (0, 1))
    different = set(first_headers.splitlines()) - set(second_headers.splitlines())
    assert {line.partition(b":")[0] for line in different} == {b"x-request-id", b"traceparent"}


def test_redelivered_records_are_detected() -> None:
    job = QueueJob("t", "g", {0: 3}, 2, together=False)

    def work(receipts: list[str], offsets: list[int], refused: list[str]) -> int:
        messages = [{"receipt": one, "partition": 0, "offset": at} for one, at in zip(receipts, offsets, strict=True)]
        assert job.request(1) == (b"POST /broker/queue/t/g/receive?limit=2", b"", b"")
        assert job.on_response(1, 200, json.dumps({"messages": messages}).encode(), 0) == 0
        line, _, body = job.request(1)
        assert line.endswith(b"/ack") and json.loads(body) == {"receipts": receipts}
        return job.on_response(1, 200, json.dumps({"refused": [{"receipt": one} for one in refused]}).encode(), 0)

    assert work(["a", "b"], [0, 1], refused=["b"]) == 1
    assert (job.acknowledged, job.refused, job.again) == (1, 1, 0)
    assert work(["c", "d"], [0, 2], refused=["c"]) == 1
    assert job.again == 1, "offset 0 was acknowledged before"
    assert job.request(1) and job.on_response(1, 200, b'{"messages":[]}', 0) == 0
    assert job.request(1) is None


@pytest.mark.slow
def test_a_lost_record_fails_the_run(cli: Cli, node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    request = ProduceJob.request
    monkeypatch.setattr(ProduceJob, "request", lambda self, slot: (self.acknowledged.add(10**9), request(self, slot))[1])
    result = cli("bench", "produce", "-d", "100ms", "-c", "1")
    assert result.code == 1 and "1 LOST" in result.lines[-1]


@pytest.mark.slow
def test_a_run_that_ends_with_leased_jobs_cleans_up(cli, node, monkeypatch):
    request = QueueJob.request

    def never_acknowledge(job, slot):
        parts = request(job, slot)
        return None if parts is None or parts[0].endswith(b"/ack") else parts

    monkeypatch.setattr(QueueJob, "request", never_acknowledge)
    result = cli("bench", "queue", "--records", "100", "-d", "20s", "-c", "1")
    assert result.code == 0, result.err
    assert [name for name in cli("group", "ls").lines if name.startswith("bench-")] == []


@pytest.mark.slow
@pytest.mark.parametrize("command", ["kv --keys 2", "queue --records 100"])
def test_a_lost_response_during_the_clean_up_does_not_cost_the_result(cli, node, monkeypatch, command):
    def lose_each_first_deletion(transport, request):
        reply = send(transport, request)
        if request.method == "DELETE" and request.url not in lost:
            lost.add(request.url)
            raise LOST
        return reply

    lost = set()
    send = BlockingTransport.exchange
    monkeypatch.setattr(BlockingTransport, "exchange", lose_each_first_deletion)
    result = cli("bench", *command.split(), "-s", node, "-d", "100ms", "-c", "1")
    assert result.code == 0, result.err
    assert lost
