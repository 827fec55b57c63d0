"""The ``ayder bench`` commands, which measure producing, consuming, queues and the KV store on any node or cluster.

Each run uses its own topic or namespace, compares the stored data with the acknowledged writes, and then deletes it.
"""

from __future__ import annotations

import math
import secrets
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ayder.cli.bench.jobs import APP, MINIMAL, STYLES, ConsumeJob, KvJob, ProduceJob, check
from ayder.cli.bench.load import Job, Load
from ayder.cli.bench.numbered_records import MAX_RECORDS, MIN_SIZE, NumberedRecords, RecordTally
from ayder.cli.bench.plot import svg
from ayder.cli.bench.queue_job import QueueJob
from ayder.cli.bench.results import comparison, lines_of, read_result, result_of, save, write_file
from ayder.cli.commands.admin.status import leader_url
from ayder.cli.exit_codes import DONE, REFUSED, CommandExit, UsageError
from ayder.cli.output.progress import say
from ayder.cli.parsing.values import duration_ms
from ayder.cli.remote.listing import paginate, print_json
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call, json_call, path_of
from ayder.cli.runner import Action, Options, argument, value_of
from ayder.client import OutcomeUnknown

_BINARY = "application/octet-stream"
_FILL_BATCH = 1000
_FAILED_CHECKS = (
    "LOST",
    "twice or torn",
    "pages with too few or too many",
    "acknowledged and there again",
    "with another value than acknowledged",
    "wrong reads",
)
"""The labels of the counts that make a run fail unless they are 0. A *torn* request was only partly stored."""


def _node(options: Options) -> Node:
    if options.curl:
        raise UsageError("--curl cannot be used with bench, because a benchmark consists of many requests")
    return Node(options)


def _produce(options: Options) -> int:
    if options.request == APP and options.batch != 1:
        raise UsageError("--request app sends one record per request, so it cannot be combined with --batch")
    records = _records(options, options.batch)
    with _topic(options) as (node, topic):
        job = ProduceJob(topic, options.partitions, records, options.ack, style=options.request)
        load = _run(node, job, options)
        tally = _read_back(node, topic, records)
    lost = tally.lost(job.acknowledged)
    wrong = tally.twice + tally.out_of_order + tally.torn()
    # The keys are labels in the report, where "there" means found when the topic was read back.
    checked = {"acknowledged and there": load.records - lost, "LOST": lost, "twice or torn": wrong}
    if job.unknown:
        checked["requests with unknown outcome"] = job.unknown
        checked["of them there"] = tally.unacknowledged(job.acknowledged)
    settings = _settings(options, "batch", "partitions", "ack", "request")
    return _report(options, result_of("produce", settings, load, options.size, checked))


def _consume(options: Options) -> int:
    records = _records(options, _FILL_BATCH)
    with _topic(options) as (node, topic):
        tally, lost = _fill(node, topic, options, records)
        job = ConsumeJob(topic, _ends(node, topic), options.batch, records)
        load = _run(node, job, options, _BINARY)
    checked = {"records there": tally.records, "LOST": lost, "pages with too few or too many": job.wrong}
    settings = _settings(options, "batch", "partitions", "records")
    return _report(options, result_of("consume", settings, load, options.size, checked))


def _queue(options: Options) -> int:
    records = _records(options, _FILL_BATCH)
    with _topic(options) as (node, topic):
        tally, lost = _fill(node, topic, options, records)
        job = QueueJob(topic, topic, _ends(node, topic), options.batch, options.together)
        load = _run(node, job, options)
        queue = node.get("broker", "queue", topic, topic, limit=0)
        _clean_up(node, "broker", "groups", topic, force=1)  # the last jobs that were received are still leased
    # Every record must be either acknowledged or still in the queue. A negative `missing` means that some are both.
    # Acknowledgements with an unknown outcome may have succeeded, so that many missing records do not count as lost.
    left = queue["ready"] + queue["in_flight"] + queue["delayed"]
    missing = tally.records - job.acknowledged - left
    checked = {
        "acknowledged once": job.acknowledged,
        "still to do": left,
        "LOST": lost + max(0, missing - job.unknown),
        "acknowledged and there again": job.again + max(0, -missing),
    }
    if job.refused or job.unknown:
        checked |= {"refused": job.refused, "of unknown outcome": job.unknown}
    settings = _settings(options, "batch", "partitions", "records", "together")
    return _report(options, result_of("queue", settings, load, options.size, checked))


def _keys(options: Options) -> int:
    node = _node(options)
    namespace = f"bench-{secrets.token_hex(4)}"
    job = KvJob(namespace, options.keys, options.size, options.reads / 100, options.connections)
    try:
        load = _run(node, job, options)
        stored = {
            int(item["key"]): b64decode(item["value"]) for item in paginate(node, path_of("kv", namespace), "items", values=1)
        }
    finally:
        for item in list(paginate(node, path_of("kv", namespace), "items")):
            _clean_up(node, "kv", namespace, item["key"])
    wrong = sum(1 for key, value in job.values.items() if value is not None and stored.get(key) != value)
    checked = {"keys": len(stored), "with another value than acknowledged": wrong, "wrong reads": job.wrong}
    if job.unknown:
        checked["writes with unknown outcome"] = job.unknown
    return _report(options, result_of("kv", _settings(options, "keys", "reads"), load, options.size, checked))


def _compare(options: Options) -> None:
    results = [read_result(options.first), read_result(options.second)]
    print("\n".join(comparison(*results)))
    if options.plot:
        write_file(options.plot, svg([options.first, options.second], results))


def _records(options: Options, batch: int) -> NumberedRecords:
    are_in_range = MIN_SIZE <= options.size <= 1 << 20 and 1 <= options.batch <= MAX_RECORDS
    if not are_in_range or options.size * batch > 8 << 20:
        raise UsageError(
            f"--size must be from {MIN_SIZE} to 1048576 and --batch from 1 to {MAX_RECORDS}, and a batch may not exceed 8 MiB"
        )
    return NumberedRecords(options.size, batch)


@contextmanager
def _topic(options: Options) -> Iterator[tuple[Node, str]]:
    node = _node(options)
    topic = f"bench-{secrets.token_hex(4)}"
    node.json(json_call("POST", path_of("broker", "topics"), {"name": topic, "partitions": options.partitions}))
    try:
        yield node, topic
    finally:
        _clean_up(node, "broker", "topics", topic)


def _clean_up(node: Node, *segments: str, **query: int) -> None:
    """Unlike ``Node.delete``, retry after a lost response, because no other client uses a run's random name."""
    try:
        node.json(Call("DELETE", path_of(*segments), query))
    except OutcomeUnknown as error:
        if error.status != 404:  # otherwise the first attempt has succeeded
            raise


def _fill(node: Node, topic: str, options: Options, records: NumberedRecords) -> tuple[RecordTally, int]:
    """Append ``--records`` records, then read them back.

    Return the tally of the records read and the number of acknowledged records that are missing.
    """
    filling = ProduceJob(topic, options.partitions, records, None, limit=math.ceil(options.records / _FILL_BATCH))
    Load(filling, lambda: leader_url(node), node.target.token, max(4, options.partitions)).run(600.0, None)
    tally = _read_back(node, topic, records)
    return tally, tally.lost(filling.acknowledged)


def _run(node: Node, job: Job, options: Options, accept: str = "*/*") -> Load:
    load = Load(job, lambda: leader_url(node), node.target.token, options.connections, accept)
    if not options.quiet:
        say(f"{options.connections} connections for {options.duration / 1000:g} s")
    load.run(options.duration / 1000, options.rate)
    return load


def _ends(node: Node, topic: str) -> dict[int, int]:
    shown = node.get("broker", "topics", topic)
    return {partition["partition"]: partition["high_watermark"] for partition in shown["partitions"]}


def _read_back(node: Node, topic: str, records: NumberedRecords) -> RecordTally:
    """Read the whole topic and compare it with the records that were sent."""
    tally = RecordTally(records.batch)
    for partition, end in _ends(node, topic).items():
        at = 0
        while at < end:
            query = {"offset": at, "limit": 10_000, "max_bytes": 8 << 20}
            response = node.ask(
                Call("GET", path_of("broker", "topics", topic, partition, "records"), query, headers={"Accept": _BINARY})
            )
            try:
                check(response.body, records, tally)
            except ValueError as error:
                raise CommandExit(
                    REFUSED, f"verification failed in partition {partition}, in the page at offset {at}: {error}"
                ) from None
            at = int(response.headers["ayder-next-offset"])
    return tally


def _settings(options: Options, *names: str) -> dict[str, Any]:
    common = {"connections": options.connections, "size": options.size, "rate": options.rate, "seconds": options.duration / 1000}
    return {**common, **{name: getattr(options, name) for name in names}}


def _report(options: Options, result: dict[str, Any]) -> int:
    """Print and save the result. Return exit code 1 if an acknowledged write is missing or wrong."""
    if options.output == "json":
        print_json([result])
    else:
        print("\n".join(lines_of(result)))
    if options.save:
        save(result, options.save)
    if options.plot:
        write_file(options.plot, svg([options.save or "this run"], [result]))
    return REFUSED if any(result["checked"].get(name) for name in _FAILED_CHECKS) else DONE


_CONNECTIONS = argument(
    "-c",
    "--connections",
    metavar="N",
    type=int,
    default=64,
    help="number of connections, each with one request in flight (default: 64)",
)
_DURATION = argument(
    "-d", "--duration", metavar="TIME", type=value_of(duration_ms), default=10_000, help="length of the run (default: 10s)"
)
_RATE = argument(
    "--rate",
    metavar="N",
    type=float,
    help="send at this fixed rate, in requests per second, and measure latency from each request's scheduled time",
)
_SIZE = argument("--size", metavar="BYTES", type=int, default=64, help="size of each value (default: 64)")
_SAVE = argument("--save", metavar="FILE", help="save the result as JSON, for `ayder bench compare`")
_PLOT = argument("--plot", metavar="FILE.svg", help="plot latency percentiles and throughput over time")
_COMMON = [_CONNECTIONS, _DURATION, _RATE, _SIZE, _SAVE, _PLOT]
_BATCH = argument("--batch", metavar="N", type=int, default=1, help="records per request (default: 1)")
_PARTITIONS = argument("-p", "--partitions", metavar="N", type=int, default=1, help="number of partitions (default: 1)")
_REQUEST = argument(
    "--request",
    choices=STYLES,
    default=MINIMAL,
    help="minimal (the default) is the best case; app is typical, with library headers, trace ids and a record key",
)
_ACK = argument(
    "--ack", choices=("leader", "majority", "all"), help="replicas that must store each write (default: the node's setting)"
)
_PAGE = argument("--batch", metavar="N", type=int, default=1000, help="records per page (default: 1000)")
_RECORDS = argument(
    "--records", metavar="N", type=int, default=1_000_000, help="number of records to write before reading (default: 1000000)"
)
_RECEIVE_BATCH = argument("--batch", metavar="N", type=int, default=1, help="records per receive request (default: 1)")
_TOGETHER = argument("--together", action="store_true", help="acknowledge and receive in one request")
_QUEUED_RECORDS = argument(
    "--records", metavar="N", type=int, default=1_000_000, help="number of records to put in the queue (default: 1000000)"
)
_KEYS = argument("--keys", metavar="N", type=int, default=1000, help="number of distinct keys (default: 1000)")
_READS = argument(
    "--reads", metavar="PERCENT", type=float, default=0.0, help="percentage of requests that are reads (default: 0)"
)
_FIRST = argument("first", metavar="FIRST.json")
_SECOND = argument("second", metavar="SECOND.json")
_PLOT_BOTH = argument("--plot", metavar="FILE.svg", help="plot both runs")

ACTIONS = {
    "produce": Action(
        "measure producing, then verify the stored records", _produce, [*_COMMON, _BATCH, _PARTITIONS, _REQUEST, _ACK]
    ),
    "consume": Action("fill a topic, then measure reading it in pages", _consume, [*_COMMON, _PAGE, _PARTITIONS, _RECORDS]),
    "queue": Action(
        "fill a topic, then measure receiving and acknowledging its records",
        _queue,
        [*_COMMON, _RECEIVE_BATCH, _TOGETHER, _PARTITIONS, _QUEUED_RECORDS],
    ),
    "kv": Action("measure KV writes and reads", _keys, [*_COMMON, _KEYS, _READS]),
    "compare": Action("compare two saved results", _compare, [_FIRST, _SECOND, _PLOT_BOTH]),
}
