"""The benchmarks can write every table of their page, and the README's."""

import graphlib
import itertools
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import grimp
import pytest

from ayder.client import AyderError, Client
from bench import headlines, page, produce, three_nodes, timed_node
from bench.node import REPOSITORY
from bench.sections import SECTIONS, at_fixed_rate, at_sustained_rates
from bench.workers import meter


def regions(path):
    return sorted(match[2] for match in page.REGION.finditer(path.read_text()))


def test_each_section_has_one_region():
    found = [name for path in page.SECTION_PAGES for name in regions(REPOSITORY / path)]
    assert sorted(found) == sorted({*SECTIONS, "setup"})
    assert regions(REPOSITORY / page.README) == ["c_program", "headlines"]


def test_only_the_named_regions_are_replaced(tmp_path):
    text = "<!-- measured: a -->\n\n{}\n\n<!-- end -->\nprose\n<!-- measured: b -->\n\nkept\n\n<!-- end -->\n"
    (path := tmp_path / "page.md").write_text(text.format("old"))
    page.fill(path, {"a": "new"})
    assert path.read_text() == text.format("new")


@pytest.mark.parametrize(
    ("value", "digits", "text"), [(21_437, 3, "21,400"), (0.4149, 2, "0.41"), (9.96, 2, "10"), (4, 2, "4.0")]
)
def test_figures_are_rounded(value, digits, text):
    assert page.figure(value, digits) == text


def test_a_rate_that_was_not_sustained_has_no_latency():
    assert at_fixed_rate(5000, 4950, 2.7, 9.3) == ("5,000", "2.7 ms", "9.3 ms")
    assert at_fixed_rate(5000, 4000, 300, 700) == ("4,000 of 5,000; not sustained", "", "")


def test_the_readme_repeats_the_figures_of_the_page():
    readme = (REPOSITORY / page.README).read_text()
    for table in headlines.tables((REPOSITORY / page.PAGE).read_text()).values():
        assert table in readme
        assert headlines.NOT_MEASURED not in table


def test_the_readme_says_which_figures_are_missing_or_were_not_sustained(tmp_path):
    (path := tmp_path / "page.md").write_text((REPOSITORY / page.PAGE).read_text())
    fixed = page.table(("Writes", "Records/s", "p50", "p99"), [("Durable, at a fixed rate", *at_fixed_rate(5000, 4000, 3, 7))])
    page.fill(path, dict.fromkeys(SECTIONS, "Not measured.") | {"target_rate": fixed})
    tables = headlines.tables(path.read_text())
    assert "| The same with 20 live consumers | not measured | not measured | not measured |" in tables["headlines"]
    assert "| 4,000 of 5,000; not sustained |" in tables["c_program"]


@pytest.mark.parametrize(("backlog", "rate"), [(10_000, 64), (40, 32)], ids=["until its time ends", "until the backlog ends"])
def test_a_client_is_timed_after_its_warm_up(backlog, rate, monkeypatch, capsys):
    """The first ten jobs take 1/8 s each, the next thirty 1/32 s, and the others 1/64 s."""
    times = itertools.accumulate(itertools.chain([1 / 8] * 10, [1 / 32] * 30, itertools.repeat(1 / 64)))
    monkeypatch.setattr(meter, "time", SimpleNamespace(monotonic=times.__next__))
    monkeypatch.setattr(meter, "os", SimpleNamespace(_exit=sys.exit))
    client = meter.Meter(6, backlog)

    def run_jobs():
        for _ in range(backlog):
            client.count()

    with pytest.raises(SystemExit):
        run_jobs()
    assert float(capsys.readouterr().out) == rate


def test_a_sustained_rate_is_not_above_the_highest_on_a_machine_whose_speed_drifts():
    capacities = itertools.chain([20_000] * 4, itertools.repeat(11_000))
    paced = {"paced": lambda rate: [min(rate, next(capacities))]}
    rates, found = at_sustained_rates(3, paced, {"unthrottled": lambda: [next(capacities)]})
    assert rates == {"paced": 10_000}
    assert found == {"paced": [10_000], "unthrottled": [11_000]}


def test_the_production_case_sends_what_the_python_client_sends():
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:
        listener.settimeout(30)
        port = listener.getsockname()[1]
        with Client(f"http://127.0.0.1:{port}", token=produce.UNLIMITED) as client:
            sending = threads.submit(client.topic("t1").send, b"value", key="user7@example.org", idempotency_key="abc")
            connection, _ = listener.accept()
            with connection:
                request = connection.recv(4096)
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
                assert isinstance(sending.exception(), AyderError)
    assert request == three_nodes.client_request(port, "t1", 7, b"value", "abc")


@pytest.mark.slow
def test_the_benchmarks_have_no_import_cycle():
    graph = grimp.build_graph("bench", cache_dir=None)
    graphlib.TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules}).prepare()


def test_a_stall_that_is_taken_while_a_turn_ends_is_not_reported_again(tmp_path, monkeypatch):
    def take_and_read_the_clock():
        taken.append(timed_node.take_stalls(tmp_path / "data").turn_s)
        return 0.625

    taken = []
    clock = SimpleNamespace(thread_time=lambda: 0.0)
    monkeypatch.setattr(timed_node, "time", clock)
    timer = timed_node._Timer(tmp_path / "stalls")
    clock.thread_time = lambda: 0.5
    timer.before_io_wait(0)
    timer.after_io_wait(0)
    clock.thread_time = take_and_read_the_clock
    timer.before_io_wait(0)
    assert taken == [0.5]
    assert timed_node.take_stalls(tmp_path / "data").turn_s == 0.125
