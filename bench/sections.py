"""Measures each section of the benchmarks page and of ``README.md``, which describe the methods."""

from __future__ import annotations

import importlib
import itertools
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from statistics import mean, median, quantiles
from typing import NamedTuple

import anyio

from ayder.client import Client
from bench import (
    baselines,
    calls,
    chart,
    cli_costs,
    client,
    closed_loop,
    cpu_ratios,
    delivery_latency,
    fair_queues,
    fixed_rate,
    frontends,
    jobs,
    keys,
    kv,
    large_state,
    links,
    live_consumers,
    modes,
    pipeline,
    produce,
    queries,
    raw_http,
    real_clients,
    replicated_kv,
    restart,
    saturation,
    sharing,
    sqs,
    three_nodes,
    waiting_clients,
    webhooks,
    wrk,
)
from bench.cluster import catch_up_time, cluster, failover_times
from bench.node import AUTH, Node, fresh_directory
from bench.page import CHART, duration, figure, ms, table, us
from bench.records import Loader

TARGET_RATE = 50_000
RATE_STEP = 2500
DELIVERY_RATE = 1000


class Scale(NamedTuple):
    """How much to measure. ``root`` is an empty directory for data."""

    root: Path
    is_trial: bool
    max_rounds: int | None = None

    def rounds(self, usual: int) -> int:
        return 1 if self.is_trial else min(usual, self.max_rounds or usual)

    def records(self, usual: int) -> int:
        return usual // 20 if self.is_trial else usual

    def seconds(self, usual: float) -> float:
        return usual / 10 if self.is_trial else usual


class Section(NamedTuple):
    text: str
    chart: str = ""


def medians(rounds: Iterable[Sequence[float]]) -> list[float]:
    return [median(column) for column in zip(*rounds, strict=True)]


def in_turns(rounds: int, loads: Mapping[object, Callable[[], Sequence[float]]]) -> dict:
    """Run all loads in each round, in an order that alternates, and return the medians of each one's figures."""
    found: dict[object, list[Sequence[float]]] = {name: [] for name in loads}
    for number in range(rounds):
        for name in list(loads)[:: -1 if number % 2 else 1]:
            found[name].append(loads[name]())
    return {name: medians(results) for name, results in found.items()}


def rate_and_latency(load: Callable[[], wrk.Seen]) -> tuple[float, float, float]:
    seen = load().checked()
    return seen.records_per_s, seen.p50_ms, seen.p99_ms


def beside_nats(label: str, found: Mapping[str, Sequence[float]]) -> list[tuple[str, ...]]:
    ours = found[three_nodes.AYDER][0]
    return [
        (label, system, figure(rate), f"{rate / ours:.2f}", ms(p50), ms(p99), us(generator_us))
        for system, (rate, p50, p99, generator_us, _) in found.items()
    ]


BESIDE_NATS = ("Case", "System", "Requests/s", "÷ ayder", "p50", "p99", "Load generator's CPU")


def production(scale: Scale) -> Section:
    with three_nodes.systems(scale.root, is_production=True) as loads:
        found = in_turns(scale.rounds(7), {system: partial(load, 64, scale.seconds(1)) for system, load in loads.items()})
    return Section(table(BESIDE_NATS, beside_nats("Production", found)))


def consumers(scale: Scale) -> Section:
    with live_consumers.systems(scale.root) as loads:
        highest = in_turns(scale.rounds(5), {key: partial(load, scale.seconds(1.5), 0) for key, load in loads.items()})
        paced = in_turns(scale.rounds(3), {key: partial(load, scale.seconds(2), DELIVERY_RATE) for key, load in loads.items()})

    ours = (three_nodes.AYDER, live_consumers.Commits.INTERVAL)
    rates = [
        (*key, figure(rate), f"{rate / highest[ours][0]:.2f}", us(leader_us) if leader_us else "", us(generator_us))
        for key, (rate, _, _, generator_us, leader_us) in highest.items()
    ]
    deliveries = {key: at_fixed_rate(DELIVERY_RATE, *figures[:3]) for key, figures in paced.items()}
    tables = (
        table(("System", "Commits", "Highest records/s", "÷ the first row", "Leader's CPU", "Load generator's CPU"), rates),
        table(("System", "Commits", "Records/s", "Delivery: p50", "p99"), [(*key, *cells) for key, cells in deliveries.items()]),
    )
    return Section("\n\n".join(tables))


def clients(scale: Scale) -> Section:
    with real_clients.systems(scale.root, scale.records(200_000)) as (ours, peer):
        backlogs = client_rates(scale, ours, peer)
        times = client_times(scale, ours)
    return Section(f"{backlogs}\n\n{times}")


def client_rates(scale: Scale, ours: real_clients.Release, peer: real_clients.Nats) -> str:
    seconds = scale.seconds(1)
    loads = {}
    for case in real_clients.CASES:
        loads[case.label] = partial(ours.drain, case.program, seconds)
        if case.peer:  # its turn is next to those that it is compared with
            loads.setdefault(case.peer, partial(peer.drain, real_clients.PEERS[case.peer], seconds))
    rates = {key: rate for key, (rate,) in in_turns(scale.rounds(5), loads).items()}
    with_results = "Tasks with results, in four threads"
    rates |= drain_in_turns(scale, {with_results: ours.task_worker()}, rounds=5)

    rows = []
    for label, other in [*((case.label, case.peer) for case in real_clients.CASES), (with_results, "")]:
        rate = rates[label]
        beside = (other, figure(rates[other]), f"{rate / rates[other]:.2f}") if other else ("", "", "")
        rows.append((label, figure(rate), *beside))
    head = ("Client", "Jobs/s", "NATS's client", "Its jobs/s", "÷ NATS")
    return table(head, rows)


def client_times(scale: Scale, ours: real_clients.Release) -> str:
    (delivery_ms,) = medians(ours.delivery_ms(DELIVERY_RATE, scale.seconds(2)) for _ in range(scale.rounds(5)))
    rows = [(f"Median delivery to `run` at {DELIVERY_RATE:,}/s", ms(delivery_ms))]

    records = 30_000  # with fewer, even in a trial, the noise of a command's start could exceed their cost
    cli_costs.prepare(ours, records)
    for case in cli_costs.CASES:
        (cost_us,) = medians(cli_costs.cost_us(ours, case, records) for _ in range(scale.rounds(3)))
        rows.append((f"CPU for a record: {case.label}", us(cost_us)))
    return table(("Measurement", "Time"), rows)


def concurrent_calls(scale: Scale) -> Section:
    others = (three_nodes.NATS_DEFAULT, three_nodes.NATS_SYNCED)
    rows = []
    with calls.systems(scale.root) as loads:
        for case in (*calls.CASES, *calls.LIVE):
            seconds = scale.seconds(2 if case.jobs_per_s else 0.7)
            found = in_turns(scale.rounds(5), {system: partial(load, case, seconds) for system, load in loads.items()})
            ours, client_us, leader_us = found[three_nodes.AYDER]
            shown = ms(ours) if case.jobs_per_s else f"{figure(ours)}/s"
            ratios = [f"{ours / found[system][0]:.2f}" for system in others]
            rows.append((case.label, case.tasks, shown, *ratios, us(client_us), us(leader_us)))
    return Section(table(("Call", "At once", "ayder", *(f"÷ {system}" for system in others), "Client's CPU", "Leader's"), rows))


def workers_and_readers(scale: Scale) -> Section:
    rows = []
    with pipeline.systems(scale.root) as loads:
        for case in pipeline.CASES:
            for load in loads.values():
                load(case, scale.seconds(0.4))  # a warm-up
            found = in_turns(scale.rounds(7), {system: partial(load, case, scale.seconds(1)) for system, load in loads.items()})
            if case.rate:
                label = f"Delivery's p50 at {case.rate:,}/s"
                ours, theirs = (p50_ms for _, p50_ms in found.values())
                shown = ms(ours)
            else:
                label = "Highest records/s"
                ours, theirs = (rate for rate, _ in found.values())
                shown = figure(ours)
            rows.append((case.consumers, label, shown, f"{ours / theirs:.2f}"))
    return Section(table(("Consumers", "Figure", "ayder", "÷ NATS's default"), rows))


def kv_cluster(scale: Scale) -> Section:
    def rate_of(load: replicated_kv.Load, operation: str) -> list[float]:
        return [load(operation, scale.records(10_000))]

    rows = []
    with replicated_kv.systems(scale.root) as loads:
        for operation in (replicated_kv.PUT, replicated_kv.GET):
            found = in_turns(scale.rounds(5), {system: partial(rate_of, load, operation) for system, load in loads.items()})
            rows += [(operation, system, figure(rate), f"{rate / found['ayder'][0]:.2f}") for system, (rate,) in found.items()]
    return Section(table(("Operation", "System", "Requests/s", "÷ ayder"), rows))


def zones(scale: Scale) -> Section:
    rows = []
    for label, site in links.SITES.items():
        with links.systems(scale.root, site) as loads:
            found = in_turns(scale.rounds(3), {system: partial(load, 64, scale.seconds(2)) for system, load in loads.items()})
        rows += [row[:-1] for row in beside_nats(label, found)]
    return Section(table(BESIDE_NATS[:-1], rows))


def sustained(scale: Scale) -> Section:
    keys = 4 if scale.is_trial else 1024
    settings = {"storage__pack_after_ms": int(scale.seconds(10_000)), "topics__idempotency_window_entries": keys}
    with three_nodes.ayder_cluster(scale.root, is_production=True, **settings) as (nodes, load):
        leader, _ = nodes.leader_and_follower()

        def has_aged() -> bool:
            all_pack = all(node.metric("ayder_log_packed_bytes") for node in nodes.nodes.values())
            return all_pack and min(produce.record_counts(leader)) > keys

        first = load(64, scale.seconds(5))
        while not has_aged():
            load(64, scale.seconds(5))
        # Packing comes in bursts, and some segments are tiny, so neither a fixed period nor one more segment would be enough.
        rounds, packed_bytes = [], leader.metric("ayder_log_packed_bytes")
        min_growth_bytes = 1 if scale.is_trial else 1_000_000
        while len(rounds) < 4 or leader.metric("ayder_log_packed_bytes") - packed_bytes < min_growth_bytes:
            rounds.append(load(64, scale.seconds(10)))
        later = closed_loop.Result(*map(mean, zip(*rounds, strict=True)))
        packed_mb = (leader.metric("ayder_log_packed_bytes") - packed_bytes) / 1e6
    rows = [
        (label, figure(rate), f"{rate / first.requests_per_s:.2f}", ms(p50), ms(p99), us(leader_us))
        for label, (rate, p50, p99, _, leader_us) in {"The first seconds": first, "Sustained": later}.items()
    ]
    head = ("Period", "Requests/s", "÷ the first seconds", "p50", "p99", "Leader's CPU per request")
    text = f"{table(head, rows)}\n\nIn those {len(rounds)} rounds, the leader's packed segments grew by {packed_mb:.1f} MB."
    return Section(text)


def plain(scale: Scale) -> Section:
    with (
        three_nodes.systems(scale.root, is_production=False) as loads,
        three_nodes.ayder_cluster(scale.root, is_production=False, http__accelerator="false") as (_, in_python),
    ):
        cases = {64: loads, 900: loads | {"ayder without the accelerator": in_python}}
        turns = {
            (connections, system): partial(load, connections, scale.seconds(1))
            for connections, systems in cases.items()
            for system, load in systems.items()
        }
        found = in_turns(scale.rounds(3), turns)
    rows = []
    for connections, systems in cases.items():
        rows += beside_nats(f"{connections} connections", {system: found[connections, system] for system in systems})
    return Section(table(BESIDE_NATS, rows))


def drain_in_turns(scale: Scale, workers: Mapping[object, AbstractContextManager[jobs.Worker]], rounds: int) -> dict:
    """Start the workers, and return the median of each one's jobs a second."""
    with ExitStack() as stack:
        started = {name: stack.enter_context(worker) for name, worker in workers.items()}
        loads = {name: lambda worker=worker: [worker.drain(scale.seconds(0.5))] for name, worker in started.items()}
        return {name: rate for name, (rate,) in in_turns(scale.rounds(rounds), loads).items()}


def job_rates(scale: Scale) -> Section:
    rows = []
    with Node(scale.root) as node, baselines.redis(scale.root) as redis:
        for concurrency in (64, 8, 1):
            options = jobs.Options(concurrency)
            workers = {
                "`Queue.run`": jobs.queue_run(node, options),
                "`work` in JavaScript": jobs.javascript(node, options),
                "BullMQ": jobs.bullmq(redis, options),
                "Dramatiq": jobs.dramatiq(redis, options),
            }
            if concurrency == 64:
                workers["`Queue.run` of `AsyncClient`"] = jobs.queue_run(node, jobs.Options(concurrency, "async"))
            rates = drain_in_turns(scale, workers, rounds=5)
            rows += [(concurrency, name, figure(rate), f"{rate / rates['BullMQ']:.2f}") for name, rate in rates.items()]
    return Section(table(("Concurrency", "Worker", "Jobs/s", "÷ BullMQ"), rows))


def tasks(scale: Scale) -> Section:
    rows = []
    with Node(scale.root) as node, baselines.redis(scale.root) as redis:
        for mode in ("processes", "threads"):
            systems = {"ayder's tasks": partial(jobs.tasks, node), "Dramatiq": partial(jobs.dramatiq, redis)}
            if mode == "processes":
                systems["Celery"] = partial(jobs.celery, redis)
            workers = {"`Queue.run`": jobs.queue_run(node, jobs.Options(8, mode))}
            for name, start in systems.items():
                workers[name] = start(jobs.Options(8, mode))
                workers[f"{name} with results"] = start(jobs.Options(8, mode, keeps_results=True))
            rates = drain_in_turns(scale, workers, rounds=5)
            for name, rate in rates.items():
                dramatiq = rates["Dramatiq with results" if name.endswith("with results") else "Dramatiq"]
                rows.append((f"8 {mode}", name, figure(rate), f"{rate / rates['`Queue.run`']:.2f}", f"{rate / dramatiq:.2f}"))
    return Section(table(("Mode", "Worker", "Jobs/s", "÷ `Queue.run`", "÷ Dramatiq"), rows))


def task_overhead(scale: Scale) -> Section:
    rows = []
    with Node(scale.root) as node:
        for mode in ("processes", "threads"):
            with (
                jobs.tasks(node, jobs.Options(8, mode), "--no-statistics") as without_statistics,
                jobs.tasks(node, jobs.Options(8, mode)) as default,
            ):
                rates: dict[jobs.Worker, list[float]] = {without_statistics: [], default: []}
                for number in range(scale.rounds(9)):
                    for worker in list(rates)[:: -1 if number % 2 else 1]:
                        rates[worker].append(worker.drain(scale.seconds(0.3)))
            ratio = ratio_with_range(rates[default], rates[without_statistics])
            rows.append((f"8 {mode}", figure(median(rates[default])), ratio))
    return Section(table(("Mode", "Jobs/s", "÷ `--no-statistics`"), rows))


def ratio_with_range(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Return the median of the ratios within the rounds, and the range of their middle half."""
    ratios = sorted(one / other for one, other in zip(ours, theirs, strict=True))
    quarter = len(ratios) // 4
    return f"{median(ratios):.2f} ({ratios[quarter]:.2f} to {ratios[-1 - quarter]:.2f})"


def workflows(scale: Scale) -> Section:
    options, rows = jobs.Options(8, "processes", keeps_results=True), []

    def add_row(label: str, ours_s: float, other: str, theirs_s: float) -> None:
        rows.append((label, duration(ours_s), other, duration(theirs_s), f"{theirs_s / ours_s:.2f}"))

    def timed(worker: jobs.Worker, shape: str, steps: int) -> list[float]:
        return [worker.run_workflow(shape, steps)]

    with (
        Node(scale.root) as node,
        baselines.redis(scale.root) as redis,
        jobs.tasks(node, options, has_workflows=True) as ours,
        jobs.celery(redis, options) as celery,
    ):
        for worker in (ours, celery):
            worker.run_workflow("chord", 16)  # the sender connects
        for shape, steps in (("chain", 20), ("chord", scale.records(1000))):
            found = in_turns(scale.rounds(3), {worker: partial(timed, worker, shape, steps) for worker in (ours, celery)})
            (ours_s,), (theirs_s,) = found.values()
            add_row(f"A {shape} of {steps:,}", ours_s, "Celery", theirs_s)
        steps = scale.records(10_000)
        tasks_s = steps / ours.drain_jobs(steps)
        add_row(f"A fan-out of {steps:,}", ours.run_workflow("fan_out", steps), "As many tasks with results", tasks_s)
    return Section(table(("Workflow", "Time", "Compared with", "Its time", "Speed ÷ that"), rows))


def fairness(scale: Scale) -> Section:
    tenants, rows = scale.records(100), []
    backlog = 10_000 * tenants  # quick jobs are received by the hundred, and the backlog must outlast every small tenant
    with Node(scale.root) as node:
        for number, (label, job_s) in enumerate({"5 to 15 ms": 0.01, "None": 0}.items()):
            counts = fair_queues.deliveries_before(node, f"jobs{number}", backlog, tenants, job_s)
            rows.append((label, f"{len(counts)} of {tenants}", f"{median(counts):g}", max(counts)))
    head = ("Duration of a job", "Tenants outside the busy partitions", "Deliveries before their job: median", "Maximum")
    return Section(table(head, rows))


def fairness_cost(scale: Scale) -> Section:
    with Node(scale.root) as node:
        loads = {}
        for partitions in (1, fair_queues.PARTITIONS):
            fair_queues.fill(node, f"jobs{partitions}", partitions, scale.records(60_000))
            loads[partitions] = partial(fair_queues.cpu_per_job, node, f"jobs{partitions}", scale.records(5000))
        found = in_turns(scale.rounds(3), loads)
        assert scale.is_trial or node.metric("ayder_cold_reads_total") > fair_queues.PARTITIONS, "the jobs were in memory"
    rows = [(partitions, us(cpu_us), f"{cpu_us / found[1][0]:.2f}") for partitions, (cpu_us,) in found.items()]
    return Section(table(("Partitions", "Node's CPU per job", "÷ one partition"), rows))


def waiting(scale: Scale) -> Section:
    systems = {"ayder": waiting_clients.Ayder(), "nginx with nchan": waiting_clients.Nchan()}
    columns = [waiting_clients.measure(scale.root, system, scale.records(15_000)) for system in systems.values()]
    rows = [
        (label, *(form.format(figures[key]) if key in figures else "" for figures in columns))
        for label, key, form in waiting_clients.ROWS
    ]
    return Section(table(("Measurement", *systems), rows))


def requests(scale: Scale) -> Section:
    def ours(node: Node, workload: produce.Workload) -> tuple[float, ...]:
        seen, cpu_us = produce.measure(node, workload, 64, 1)
        return seen.records_per_s, seen.p50_ms, seen.p99_ms, cpu_us

    with ExitStack() as stack:
        redis = stack.enter_context(baselines.redis(scale.root))
        loads = {"Redis": partial(rate_and_latency, partial(redis.xadd, connections=64, seconds=1))}
        for label, workload in produce.WORKLOADS.items():
            loads[label] = partial(ours, stack.enter_context(produce.started_node(scale.root)), workload)
        found = in_turns(scale.rounds(5), loads)

    redis_rate, *redis_latencies = found.pop("Redis")
    rows = [
        (label, figure(rate), f"{rate / redis_rate:.2f}", ms(p50), ms(p99), us(cpu_us))
        for label, (rate, p50, p99, cpu_us) in found.items()
    ]
    rows.append(("Redis", figure(redis_rate), "1.00", *map(ms, redis_latencies), ""))
    return Section(table(("Request", "Requests/s", "÷ Redis", "p50", "p99", "Node CPU"), rows))


def throughput(scale: Scale) -> Section:
    app, batches = partial(wrk.produce_app, seconds=1), partial(wrk.ndjson, connections=8, seconds=1)
    # Pages come before the batches, which would evict their records from the cache.
    loads = {
        "pages": ("Reading cached pages of 100 as JSON", 8, (1,), partial(wrk.pages, seconds=1)),
        "alone": ('"app" requests', 1, (1, 3), partial(app, connections=1)),
        "forwarded": (
            '"app" requests to a follower, which forwards them',
            64,
            (3,),
            partial(app, connections=64, query="?forward=1"),
        ),
        "idempotent": ('"app" requests with an idempotency key', 64, (3,), partial(app, connections=64, is_idempotent=True)),
        "hundreds": ("Batches of 100", 8, (1,), partial(batches, lines=100)),
        "batches": ("Batches of 1,000", 8, (1, 3), partial(batches, lines=1000)),
    }
    found: dict[tuple[str, int], list] = {(name, size): [] for name, (_, _, sizes, _) in loads.items() for size in sizes}

    def run_all(size: int, leader: Node, follower: Node) -> None:
        for name, (_, _, sizes, load) in loads.items():
            if size in sizes:
                found[name, size].append(rate_and_latency(partial(load, (follower if name == "forwarded" else leader).url)))

    for _ in range(scale.rounds(3)):
        with fresh_directory(scale.root) as directory, Node(directory) as node:
            node.create_topic("bench", 1)
            node.create_topic("pages", 1)
            node.call("POST", "/broker/topics/pages/produce-ndjson", f"{wrk.LINE}\n".encode() * 1000)
            run_all(1, node, node)
        with cluster(scale.root) as nodes:
            run_all(3, *nodes.leader_and_follower())
    rows = []
    for (name, size), rounds in found.items():
        (label, connections, _, _), (rate, p50, p99) = loads[name], medians(rounds)
        rows.append((label, size, connections, figure(rate), ms(p50), ms(p99)))
    return Section(table(("Workload", "Nodes", "Connections", "Records/s", "p50", "p99"), rows))


def latency(scale: Scale) -> Section:
    seconds = scale.seconds(1.25)
    with cluster(scale.root) as nodes:
        leader, follower = nodes.leader_and_follower()

        def at(rate: int) -> tuple[float, ...]:
            before = leader.cpu_s(), follower.cpu_s()
            paced, per_request = fixed_rate.over_http(leader.url, rate, 1, seconds), 1e6 / (rate * seconds)
            return *paced, (leader.cpu_s() - before[0]) * per_request, (follower.cpu_s() - before[1]) * per_request

        at(1000)
        found = in_turns(scale.rounds(3), {rate: partial(at, rate) for rate in (1000, 2500, 5000, 10_000)})
    points = {rate: chart.Point(rate, *figures[1:]) for rate, figures in found.items()}
    rows = [
        (*at_fixed_rate(rate, found[rate][0], p50, p99), us(leader_us), us(follower_us))
        for rate, p50, p99, leader_us, follower_us in points.values()
    ]
    text = table(("Requests/s", "p50", "p99", "Leader's CPU per request", "A follower's"), rows)
    text += f"\n\n![Median and 99th percentile latency of three nodes against the request rate]({CHART.name})"
    points = {rate: point for rate, point in points.items() if is_sustained(rate, found[rate][0])}
    return Section(text, chart=chart.chart({'"app" requests to three nodes': list(points.values())}))


def is_sustained(rate: int, reached: float) -> bool:
    return reached >= fixed_rate.SUSTAINED * rate


def at_fixed_rate(rate: int, reached: float, p50_ms: float, p99_ms: float) -> tuple[str, str, str]:
    """Return the cells for a rate and its latencies.

    If the rate was not sustained, the latencies are left out: they only measure a backlog, which grows with the round's length.
    """
    if is_sustained(rate, reached):
        return f"{rate:,}", ms(p50_ms), ms(p99_ms)
    return f"{figure(reached)} of {rate:,}; not sustained", "", ""


def at_sustained_rates(
    rounds: int, paced: Mapping[str, Callable[[int], Sequence[float]]], others: Mapping[str, Callable[[], Sequence[float]]]
) -> tuple[dict[str, int], dict]:
    """Return a rate up to ``TARGET_RATE`` that each of the ``paced`` loads sustains, and the figures of all loads.

    Whenever a rate has to be lowered, all loads are measured again, so that the figures come from the same turns.
    """
    rates = dict.fromkeys(paced, TARGET_RATE)
    while True:
        found = in_turns(rounds, {name: partial(load, rates[name]) for name, load in paced.items()} | others)
        too_high = [name for name, rate in rates.items() if rate > RATE_STEP and not is_sustained(rate, found[name][0])]
        if not too_high:
            return rates, found
        for name in too_high:
            rates[name] = max(1, int(found[name][0] / RATE_STEP)) * RATE_STEP


def first_partition_of(topic: str) -> str:
    return f"/broker/topics/{topic}/produce?partition=0"


def minimal_load(node: Node, topic: str, connections: int) -> saturation.Load:
    return saturation.Load(node.port, [raw_http.encode(first_partition_of(topic), AUTH, fixed_rate.VALUE)], connections)


def target_rate(scale: Scale) -> Section:
    seconds = scale.seconds(2)
    generator = saturation.Generator(scale.root)
    with cluster(scale.root) as nodes:
        leader, _ = nodes.leader_and_follower()
        leader.create_topic("rocket", 1, storage="rocket", retention={"max_bytes": 64 << 20})
        paced, unthrottled = {}, {}
        for kind, topic in {"Durable": "bench", "Rocket": "rocket"}.items():
            single_requests = fixed_rate.SingleRequests(scale.root, leader.port, first_partition_of(topic))
            single_requests.run(5000, seconds / 2)
            paced[f"{kind}, at a fixed rate"] = partial(single_requests.run, seconds=seconds)
            unthrottled[f"{kind}, unthrottled"] = partial(generator.run, minimal_load(leader, topic, 512), seconds)
        batched = {
            "Durable, in batches of 100": partial(fixed_rate.over_http, leader.url, TARGET_RATE, 100, seconds / 2),
            "Durable, `producer.send()` in one thread": partial(
                fixed_rate.through_producer, leader.url, TARGET_RATE, seconds / 2
            ),
        }
        rates, found = at_sustained_rates(scale.rounds(3), paced, unthrottled | batched)

    rows = []
    for label, rate in rates.items():
        reached, p50, p99, generator_cpu_share = found[label]
        assert generator_cpu_share < 0.8, "the load generator may be the limit"
        rows.append((label, *at_fixed_rate(rate, reached, p50, p99)))
    rows.append(("The C program at a fixed rate, as reported", "49,871", "", "3.46 ms"))
    for label in unthrottled:
        reached, p50, p99, _ = found[label]
        rows.append((label, figure(reached), ms(p50), ms(p99)))
    rows.append(("The C program's highest rate, as reported", "93,807", "", ""))
    rows += [(label, *at_fixed_rate(TARGET_RATE, *found[label])) for label in batched]
    return Section(table(("Writes", "Records/s", "p50", "p99"), rows))


def produce_modes(scale: Scale) -> Section:
    with cluster(scale.root) as nodes:
        found = modes.measure(nodes, saturation.Generator(scale.root), scale.rounds(20))
    print(modes.verdicts(found))
    rows = [
        (mode.label, figure(turn.requests_per_s), f"{rate_ratio:.2f}", us(turn.server_us), f"{cpu_ratio:.2f}")
        for mode, turn, rate_ratio, cpu_ratio in found
    ]
    return Section(table(("Request", "Requests/s", "÷ the default", "CPU time of all nodes", "÷ the default"), rows))


def protocols(scale: Scale) -> Section:
    return Section(cpu_ratios.protocols(scale.root, scale.rounds(cpu_ratios.ROUNDS)))


def request_costs(scale: Scale) -> Section:
    return Section(cpu_ratios.request_costs(scale.root, scale.rounds(cpu_ratios.ROUNDS)))


def cluster_sizes(scale: Scale) -> Section:
    return Section(cpu_ratios.cluster_sizes(scale.root, scale.rounds(cpu_ratios.ROUNDS)))


def rocket(scale: Scale) -> Section:
    generator = saturation.Generator(scale.root)
    in_cluster = rocket_on_three_nodes(scale, generator)
    alone = rocket_beside_redis(scale, generator)
    return Section(f"{in_cluster}\n\n{alone}")


def rocket_on_three_nodes(scale: Scale, generator: saturation.Generator) -> str:
    with cluster(scale.root) as nodes:
        leader, _ = nodes.leader_and_follower()
        leader.create_topic("rocket", 1, storage="rocket", retention={"max_bytes": 64 << 20})
        load = partial(minimal_load, leader)

        def durable_beside(topic: str) -> saturation.Turn:
            with generator.in_background(load(topic, 400)):
                return run(load("bench", 8))

        run = partial(generator.run, seconds=scale.seconds(1))
        loads = {
            "Rocket, on one connection": partial(run, load("rocket", 1)),
            "Durable, on one connection": partial(run, load("bench", 1)),
            "Durable, on 8 connections": partial(run, load("bench", 8)),
            "The same beside 400 that write to a rocket topic": partial(durable_beside, "rocket"),
            "The same beside 400 that write durably": partial(durable_beside, "bench"),
        }
        found = in_turns(scale.rounds(5), loads)

    rows = [(label, figure(rate), ms(p50), ms(p99)) for label, (rate, p50, p99, _) in found.items()]
    return table(("Three nodes", "Requests/s", "p50", "p99"), rows)


def rocket_beside_redis(scale: Scale, generator: saturation.Generator) -> str:
    with Node(scale.root) as node, baselines.redis(scale.root, persists=False) as redis:
        node.create_topic("rocket", 1, storage="rocket", retention={"max_bytes": 64 << 20})
        request = raw_http.encode("/broker/topics/rocket/produce", AUTH, fixed_rate.VALUE)
        loads = {
            "ayder, rocket": lambda: generator.run(saturation.Load(node.port, [request], 64), scale.seconds(1))[:3],
            "Redis, without persistence": partial(
                rate_and_latency, partial(redis.xadd, connections=64, seconds=scale.seconds(1))
            ),
        }
        found = in_turns(scale.rounds(7), loads)
    theirs = found["Redis, without persistence"][0]
    rows = [(label, figure(rate), ms(p50), ms(p99), f"{rate / theirs:.2f}") for label, (rate, p50, p99) in found.items()]
    return table(("One node, 64 connections", "Requests/s", "p50", "p99", "÷ Redis"), rows)


def catch_up(scale: Scale) -> Section:
    records = scale.records(8_000_000)
    with cluster(scale.root) as nodes:
        result = duration(catch_up_time(nodes, records))
    rows = [("ayder", f"{records:,}", result), ("The C program, as reported", "8 million", "40 to 50 s")]
    return Section(table(("System", "Records", "Time until the cluster is healthy"), rows))


def delivery(scale: Scale) -> Section:
    values = (b"%064d" % number for number in itertools.count())
    with ExitStack() as stack:
        nats = stack.enter_context(delivery_latency.nats_trials(scale.root))
        leader, _ = stack.enter_context(cluster(scale.root)).leader_and_follower()
        consumers = stack.enter_context(delivery_latency.ayder_trials(leader))
        trials = {("ayder", name): trial for name, trial in consumers.items()}
        trials |= {("JetStream", name): trial for name, trial in nats.items()}
        samples: dict[tuple[str, str], list[float]] = {key: [] for key in trials}
        for _ in range(scale.records(40)):
            for key, trial in trials.items():
                trial(next(values))  # the first record after a pause is not counted
                samples[key] += [1000 * trial(next(values)) for _ in range(10)]

    rows, p50 = [], {key: median(found) for key, found in samples.items()}
    for (system, name), found in samples.items():
        times = ms(p50[system, name]), ms(quantiles(found, n=100, method="inclusive")[98])
        rows.append((system, name, "Yes" if system == "ayder" else "No", *times))
    text = table(("System", "Consumer", "Syncs before it acknowledges", "p50", "p99"), rows)
    return Section(text)


def recovery(scale: Scale) -> Section:
    records = scale.records(2_000_000)
    with cluster(scale.root) as nodes:
        time.sleep(scale.seconds(1))
        before, began = [node.cpu_s() for node in nodes.nodes.values()], time.perf_counter()
        time.sleep(scale.seconds(3))
        idle = max(node.cpu_s() - used for node, used in zip(nodes.nodes.values(), before, strict=True))
        idle /= time.perf_counter() - began
        pauses = failover_times(nodes, scale.rounds(5))
    with Node(scale.root) as node:
        node.create_topic("bench", 4)
        Loader(node.port, "bench", range(4), lines=1000, connections=8).load(records)
        wrk.produce_app(node.url, connections=64, seconds=1).checked()
        peak_mb, starts = node.peak_rss_mb(), []
        for _ in range(scale.rounds(3)):
            node.kill()
            starts.append(restart.first_record(node, 0))
    failover = duration(median(pauses))
    rows = [
        (
            "From SIGKILL of the leader's process to the next acknowledged write",
            f"{failover}; at most {figure(max(pauses), 2)} s",
        ),
        (f"From a restart after SIGKILL, with {records:,} records, to the first read", duration(median(starts))),
        ("Peak memory of that node, with 64 connections", f"{figure(peak_mb)} MB"),
        ("CPU of the busiest member of an idle cluster", f"{figure(100 * idle, 2)} %"),
    ]
    return Section(table(("Measurement", "Result"), rows))


def workloads(scale: Scale) -> Section:
    names, rounds = (f"g{number}" for number in itertools.count()), scale.rounds(3)
    with fresh_directory(scale.root) as directory, Node(directory) as node:
        node.create_topic("jobs", 8)
        Loader(node.port, "jobs", range(8), lines=1000, connections=8).load(1_000_000)  # more than a second's worth
        keys = kv.targets(1000)
        for key in keys:
            node.call("PUT", key, wrk.VALUE.encode())

        def work(limit: int, connections: int) -> wrk.Seen:
            return wrk.queue(node.url, f"/broker/queue/jobs/{next(names)}", limit=limit, connections=connections, seconds=1)

        loads = {
            "Queue: receive and acknowledge single records, 64 workers": partial(work, 1, 64),
            "Queue: the same in batches of 100, 16 workers": partial(work, 100, 16),
            "KV: durable put, 64 connections": partial(kv.put, node, keys, 1),
            "KV: linearizable get, 64 connections": partial(kv.get, node, keys, 1),
        }
        found = in_turns(rounds, {label: partial(rate_and_latency, load) for label, load in loads.items()})
        cycles = (sqs.cycle(node, sqs.SqsApi(node, next(names)), scale.records(20_000)) for _ in range(rounds))
        found["SQS: send, receive and delete in batches of ten, signed in advance"] = medians(cycles)
    with fresh_directory(scale.root) as directory:
        found["Inbound webhooks of 1 KB, 64 connections"] = [webhooks.inbound(directory, 1, rounds)]
    with fresh_directory(scale.root) as directory, webhooks.backlog(directory, 100_000) as deliver:
        found |= in_turns(
            rounds, {f"Outbound webhooks to nginx, concurrency {n}": partial(deliver, n, scale.seconds(0.7)) for n in (8, 64)}
        )
    return Section(table(("Workload", "Records/s"), [(label, figure(rate)) for label, (rate, *_) in found.items()]))


def python_client(scale: Scale) -> Section:
    count = scale.records(600)
    with (
        Node(scale.root) as node,
        baselines.redis(scale.root) as server,
        Client(node.url, token="dev") as ours,
        importlib.import_module("redis").Redis("127.0.0.1", server.port, protocol=2) as redis,
    ):
        ours.topic("jobs").send_batch([client.VALUE] * count, partition=0)
        client.xadd(redis, "jobs", count)
        xadd = partial(client.xadd, redis, "sent")
        pairs = {
            "`send`": (partial(client.send, ours), xadd, count),
            "`send` under asyncio": (partial(anyio.run, client.send_async, node.url), xadd, count),
            "`producer.send`": (partial(client.send_batched, ours), partial(client.xadd_pipelined, redis), 30 * count),
            "`queue.jobs()`": (partial(client.jobs, ours, 1), partial(client.xreadgroup, redis, 1), count),
            "`queue.worker().jobs(batch=50)`": (partial(client.worker, ours, 50), partial(client.xreadgroup, redis, 50), count),
        }
        loads = {}
        for label, (our_call, their_call, records) in pairs.items():
            loads[label, "ayder"] = partial(client.measure, our_call, records)
            loads[label, "Redis"] = partial(client.measure, their_call, records)
        found = in_turns(scale.rounds(3), loads)
    rows = []
    for label in pairs:
        rate, cpu_us = found[label, "ayder"]
        theirs, _ = found[label, "Redis"]
        rows.append((label, figure(rate), us(cpu_us), figure(theirs), f"{rate / theirs:.2f}"))
    return Section(table(("Call", "Records/s", "Client CPU per record", "redis-py, records/s", "× redis-py"), rows))


def with_frontends(scale: Scale) -> Section:
    rows = []
    with ExitStack() as stack:
        nodes = [stack.enter_context(produce.started_node(scale.root, workers)) for workers in (0, 2)]
        for label in ('"app"', '"app" with an idempotency key, to 20 topics'):
            workload = produce.WORKLOADS[label]
            found = in_turns(scale.rounds(3), {node: partial(frontends.measure, node, workload, 256) for node in nodes})
            (_, alone_us, _), (_, node_us, frontends_us) = found.values()
            estimate = min(1e6 / node_us, 3e6 / frontends_us)
            rows.append((label, us(alone_us), us(node_us), us(frontends_us), figure(estimate, 2)))
    return Section(table(("Request", "One process", "Node", "Frontends", "Estimated requests/s with three frontends"), rows))


def whole_topics(scale: Scale) -> Section:
    records, rounds = scale.records(400_000), scale.rounds(3)
    with fresh_directory(scale.root) as directory, Node(directory) as node:
        file = directory / "orders.ndjson"
        queries.load_orders(node, file, records, records // 5)
        loads = {"Built-in aggregate": queries.measure_aggregate, "The same sums with `ayder sql`": queries.measure_sql}
        found = in_turns(rounds, {label: partial(load, node, file) for label, load in loads.items()})
    for label, encodings in queries.JOINS.items():
        with fresh_directory(scale.root) as directory, Node(directory) as node:
            queries.load_join(node, directory, records, encodings)
            found[label] = medians(queries.measure_join(node, directory, encodings) for _ in range(rounds))
    rows = [
        (label, f"{records:,}", duration(ours), duration(theirs), figure(ours / theirs, 2))
        for label, (ours, theirs) in found.items()
    ]
    return Section(table(("Query", "Records", "CPU time", "DuckDB's", "× DuckDB"), rows))


def shared_groups(scale: Scale) -> Section:
    tables = (shared_costs, shared_pauses, shared_steps)
    return Section("\n\n".join(measure(scale) for measure in tables))


def shared_rates(scale: Scale) -> Section:
    systems = {"ayder": sharing.ayder_rate, "NATS": sharing.nats_rate}
    with ExitStack() as stack:
        loads = {
            (system, count): start(stack, scale.root, count, scale.records(600))
            for system, start in systems.items()
            for count in (1, 3)
        }
        found = {case: rate for case, (rate,) in in_turns(scale.rounds(3), loads).items()}
    rows = [(name, figure(found[name, 1]), figure(found[name, 3]), f"{found[name, 3] / found[name, 1]:.2f}") for name in systems]
    return Section(table(("Handlers that wait 5 ms", "One process, records/s", "Three", "Three ÷ one"), rows))


def shared_costs(scale: Scale) -> str:
    cases = (("unshared", 1), ("shared", 1), ("shared", 3))
    records = scale.records(300_000)
    with sharing.node_with_topic(scale.root) as (node, producer):
        sharing.fill(producer, records)
        loads = {case: partial(sharing.backlog_cost, scale.root, node, *case, records) for case in cases}
        backlog = in_turns(scale.rounds(3), loads)
    with ExitStack() as stack:
        loads = {case: sharing.live_cost(stack, scale.root, *case, scale.records(400)) for case in cases}
        live = in_turns(scale.rounds(5), loads)

    rows = []
    for label, found in {"A backlog": backlog, "Live records": live}.items():
        unshared, *shared = (cost for (cost,) in found.values())
        rows.append((label, us(unshared), *(f"{cost / unshared:.2f}" for cost in shared)))
    return table(("Node's CPU for a record", "One unshared consumer", "One shared ÷ that", "Three shared ÷ that"), rows)


def shared_pauses(scale: Scale) -> str:
    pauses = sharing.longest_pauses(scale.root, scale.rounds(3))
    return table(("Longest pause", "A join", "A clean stop", "A kill"), [("Of a partition", *map(duration, pauses))])


def shared_steps(scale: Scale) -> str:
    rows = []
    for label, topics in {"One topic of 1,024 partitions": 1, "256 topics of four": 256}.items():
        rounds = [sharing.longest_steps(scale.root, topics, scale.seconds(5)) for _ in range(scale.rounds(3))]
        rows.append((label, *(ms(1000 * seconds) for seconds in medians(rounds))))
    return table(("Longest step with 100 members", "Joins", "Steady", "Leaves"), rows)


def key_reads(scale: Scale) -> Section:
    rows = []
    for label, (small, large), theirs in keys.reads(scale.root, scale.records):
        beside = [*map(ms, theirs), figure(large / theirs[1], 2)] if theirs else [""] * 3
        rows.append((label, ms(small), ms(large), figure(large / small, 2), *beside))
    return Section(table(("Case", "Small topic", "Large topic", "Large ÷ small", "NATS: small", "Large", "Large ÷ NATS"), rows))


def sizing(scale: Scale) -> Section:
    rows = []
    for label, (kind, usual) in large_state.STATES.items():
        count = scale.records(usual)
        size = large_state.measure(scale.root, kind, count)
        memory = f"{figure(size.running_mb)} MB", f"{size.checkpoint_mb:.0f} MB", f"{size.start_mb / size.running_mb:.1f}"
        rows.append((f"{count:,} {label}", *memory, *map(duration, (size.start_s, size.turn_s, size.collection_s))))
    head = ("State", "Memory", "Checkpoint", "Peak at a start ÷ memory", "Start", "Longest turn", "Longest garbage collection")
    return Section(table(head, rows))


SECTIONS: dict[str, Callable[[Scale], Section]] = {
    one.__name__: one
    for one in (
        concurrent_calls,
        clients,
        key_reads,
        consumers,
        workers_and_readers,
        shared_rates,
        shared_groups,
        kv_cluster,
        protocols,
        request_costs,
        cluster_sizes,
        zones,
        target_rate,
        produce_modes,
        rocket,
        catch_up,
        sizing,
        tasks,
        task_overhead,
        workflows,
        fairness,
        fairness_cost,
        delivery,
        sustained,
        production,
        plain,
        job_rates,
        requests,
        throughput,
        latency,
        recovery,
        workloads,
        python_client,
        with_frontends,
        whole_topics,
        waiting,
    )
}
"""The sections by the names of their regions. In case time runs out, the newest and those in the README come first."""
