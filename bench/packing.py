"""A log that grew one record at a time, before and after packing: ``python -m bench.packing [--records 200000]``.

Keyed JSON events go to 20 topics of 8 partitions, one log entry each. They are appended to the log of a stopped node of
release 0.3.0, which then applies and seals them. This release packs a copy. Reads follow a restart, and costs are the node's
CPU time. Several values of ``--records`` show whether memory, restart time and the cost per record stay flat.

Targets: 0.40 disk bytes per payload byte (0.30 with ``--size 1000``); reads at most 2 times as costly as those of batches under
0.3.0; an erasure 0.1 times as costly as under 0.3.0; while packing, 0.9 times the produce rate and 2 times its p99 latency.
"""

import argparse
import json
import random
import shutil
import statistics
import threading
import time
from contextlib import suppress
from pathlib import Path

from ayder.model.commands import RUN, encode_block
from ayder.model.entries import EntryKind, LogEntry
from ayder.model.records import Record
from ayder.model.runs import encode_records
from ayder.storage.aof import AofLogStore
from bench import wrk
from bench.node import Node, checkout, fresh_directory, interpreter_line
from tests.support.releases import COMMITS, old_code

TOPICS, PARTITIONS = 20, 8
KINDS = ("view", "view", "view", "click", "click", "search", "purchase", "sign_in")
SETTINGS = {"storage__scrub_interval_hours": 0}
ERASED_KEY = "user-000007"


def events(size):
    """Yield records with random ids, which do not compress, and with order lines that fill them up to ``size`` bytes."""
    choose, now_ms = random.Random(1), 1_800_000_000_000
    while True:
        now_ms, user = now_ms + choose.getrandbits(8), choose.randrange(50_000)
        kind, cents = choose.choice(KINDS), choose.getrandbits(14)
        value = f'{{"id":"{choose.getrandbits(64):016x}","at":{now_ms},"user":{user},"kind":"{kind}","price":{cents / 100}'
        for number in range((size - 100) // 90):
            item = choose.randrange(5000)
            value += f',"line{number}":{{"article":"A-{item:05}","quantity":{1 + item % 4},"price":{item * 7 % 900}.99,'
            value += f'"warehouse":"{KINDS[item % 8]}-east"}}'
        yield Record(value.encode() + b"}", b"user-%06d" % user)


def write_log(node, count, size, batch):
    """Fill the log of a node that has not been started, and return the payload size in bytes."""
    with node:
        for number in range(TOPICS):
            node.create_topic(f"t{number}", PARTITIONS)
    store = AofLogStore.open(node.data / "log", monotonic_ns=time.monotonic_ns)
    source, choose, payload_bytes, entries = events(size), random.Random(2), 0, []
    now_ms = store.segments()[-1].last_time_ms
    for number in range(count // batch):
        records = [next(source) for _ in range(batch)]
        payload_bytes += sum(len(record.key) + len(record.value) for record in records)
        parts = PARTITIONS if batch > 1 else 1
        runs = [
            (RUN, encode_records(1 + number % TOPICS, part if batch > 1 else choose.randrange(PARTITIONS), records[part::parts]))
            for part in range(parts)
        ]
        now_ms += choose.getrandbits(1)
        index = store.last_index + len(entries) + 1
        entries.append(LogEntry(index, store.hard_state.term, EntryKind.BLOCK, now_ms, encode_block(runs)))
        if len(entries) * batch >= 1000:
            store.append(entries, None)
            entries.clear()
    store.close()
    with node:
        settle(node)
    return payload_bytes


def settle(node):
    """Cover the whole log with checkpoints, and collect it."""
    for _ in range(3):
        node.call("POST", "/broker/topics/filler/produce", b"x")
        node.call("POST", "/admin/snapshot")
    node.call("POST", "/admin/sealed/gc", b"{}")


def replay(node, topic):
    for partition in range(PARTITIONS):
        page = {"next_offset": 0, "truncated": True}
        while page["truncated"]:
            path = f"/broker/topics/{topic}/{partition}/records?limit=1000&offset={page['next_offset']}"
            page = json.loads(node.call("GET", path)[0])


def export(node, topic):
    node.call("GET", f"/broker/topics/{topic}/export")


def aggregate(node, topic):
    node.call("POST", "/broker/query", json.dumps({"query": f"{topic} group by kind select count(*)", "max_ms": 60_000}).encode())


def read_costs(node, count):
    """Return the microseconds per record of each kind of read."""
    costs = {}
    for read in (replay, export, aggregate):
        with node:
            read(node, "t0")  # loads the code that the read needs
            before = node.cpu_s()
            for number in range(1, TOPICS):
                read(node, f"t{number}")
            costs[read.__name__] = (node.cpu_s() - before) / (count - count // TOPICS) * 1e6
    return costs


def erasure_cost(node, count):
    with node:
        before = node.cpu_s()
        erasure = json.loads(node.call("POST", "/broker/erase", json.dumps({"keys": [ERASED_KEY], "topics": "*"}).encode())[0])
        while not json.loads(node.call("GET", f"/broker/erase/{erasure['id']}")[0])["done"]:
            time.sleep(0.5)
        return (node.cpu_s() - before) / count * 1e6


def copy_of(node, directory):
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(node.data, directory / "data")
    return Node(directory, **SETTINGS)


def produce_while_packing(old, directory, rounds):
    """Return the median ratios of the produce rate and its p99 latency, with packing to without."""

    def pack():
        with suppress(OSError, RuntimeError):  # the node is killed first
            node.call("POST", "/admin/sealed/gc", b"{}")

    rates, latencies = [], []
    for _ in range(rounds):
        with copy_of(old, directory) as node:
            node.create_topic("bench", 1)
            node.call("POST", "/admin/feature-level/raise")
            idle = wrk.produce(node.url, connections=16, seconds=2)
            for _ in range(2):
                node.call("POST", "/broker/topics/filler/produce", b"x")
                node.call("POST", "/admin/snapshot")
            targets = ["/broker/topics/bench/produce?partition=0"]
            load = wrk.start(node.url, targets, connections=16, seconds=2, METHOD="POST", BODY_LINE=wrk.VALUE)
            packer = threading.Thread(target=pack)
            packer.start()
            busy = load.result()
            assert packer.is_alive(), "packing ended before the load did; use more records"
        packer.join()
        rates.append(busy.requests_per_s / idle.requests_per_s)
        latencies.append(busy.p99_ms / idle.p99_ms)
    return statistics.median(rates), statistics.median(latencies)


def disk_bytes(node):
    """Return the size of the checkpoints and sealed segments. The open segment holds only preallocated space."""
    return sum(path.stat().st_size for path in (*sorted(node.data.glob("log/seg-*"))[:-1], *node.data.glob("checkpoints/*")))


def measure(directory, program, count, options):
    for name in ("single", "batched"):
        (directory / name).mkdir()
    old = Node(directory / "single", program=program, **SETTINGS)
    payload_bytes = write_log(old, count, options.size, 1)
    with copy_of(old, directory / "packed") as node:
        before_s = node.cpu_s()
        node.call("POST", "/admin/feature-level/raise")
        settle(node)
        packing_us, peak_mb = (node.cpu_s() - before_s) / count * 1e6, node.peak_rss_mb()
    with node:
        restart_s, memory_mb = time.perf_counter() - node.started_at, node.rss_mb()
    ratios = [disk_bytes(old) / payload_bytes, disk_bytes(node) / payload_bytes]
    print(f"{count:,} records of {payload_bytes / count:.0f} bytes: {ratios[0]:.2f} disk bytes per byte, packed {ratios[1]:.2f}")
    print(f"  packing {packing_us:.1f} µs per record, peak {peak_mb:.0f} MB; restart {restart_s:.1f} s, {memory_mb:.0f} MB")
    if "reads" in options.only:
        batched = Node(directory / "batched", program=program, **SETTINGS)
        write_log(batched, count, options.size, 1000)
        baseline = read_costs(batched, count)
        for name, cost in read_costs(node, count).items():
            print(f"  {name}: {cost:.1f} µs per record, {cost / baseline[name]:.2f} times that of batches under 0.3.0")
    if "produce" in options.only:
        rate, latency = produce_while_packing(old, directory / "producing", options.rounds)
        print(f"  while packing: {rate:.2f} times the produce rate, {latency:.2f} times its p99 latency")
    if "erasure" in options.only:
        cost = erasure_cost(node, count)
        print(f"  erasure: {cost:.1f} µs per record, {cost / erasure_cost(old, count):.2f} times that of 0.3.0", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", default="200000", help="comma-separated multiples of 20,000")
    parser.add_argument("--size", type=int, default=100, help="approximate bytes per record")
    parser.add_argument("--only", default="reads,produce,erasure", help="what to measure besides disk, memory and restart")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    with checkout(options.data_root, COMMITS["0.3.0"]) as source:
        for count in map(int, options.records.split(",")):
            with fresh_directory(options.data_root.resolve()) as directory:
                measure(directory, ("-c", old_code(source)), count, options)


if __name__ == "__main__":
    main()
