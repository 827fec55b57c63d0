"""The disk space of a log that grew one record at a time, before and after packing: ``python -m bench.packing``.

Keyed JSON events go to 20 topics of 8 partitions, one log entry each. They are appended to the log of a stopped node, because
that many requests, one after another, would take minutes.
"""

import argparse
import random
import time
from itertools import islice
from pathlib import Path

from ayder.model.commands import RUN, encode_block
from ayder.model.entries import EntryKind, LogEntry
from ayder.model.records import Record
from ayder.model.runs import encode_records
from ayder.storage.aof import AofLogStore
from bench.node import Node, fresh_directory

TOPICS, PARTITIONS = 20, 8
KINDS = ("view", "view", "view", "click", "click", "search", "purchase", "sign_in")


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


def write_log(node, count, size):
    """Fill the log of a node that has not been started, and return the payload size in bytes."""
    with node:
        for number in range(TOPICS):
            node.create_topic(f"t{number}", PARTITIONS)
    store = AofLogStore.open(node.data / "log", monotonic_ns=time.monotonic_ns)
    choose, payload_bytes, entries = random.Random(2), 0, []
    now_ms = store.segments()[-1].last_time_ms
    for number, record in enumerate(islice(events(size), count), 1):
        payload_bytes += len(record.key) + len(record.value)
        run = encode_records(1 + number % TOPICS, choose.randrange(PARTITIONS), [record])
        now_ms += choose.getrandbits(1)
        index = store.last_index + len(entries) + 1
        entries.append(LogEntry(index, store.hard_state.term, EntryKind.BLOCK, now_ms, encode_block([(RUN, run)])))
        if len(entries) == 1000 or number == count:
            store.append(entries, None)
            entries.clear()
    store.close()
    return payload_bytes


def settle(node):
    """Cover the whole log with checkpoints, and collect it."""
    for _ in range(3):
        node.call("POST", "/broker/topics/filler/produce", b"x")
        node.call("POST", "/admin/snapshot")
    node.call("POST", "/admin/sealed/gc", b"{}")


def disk_bytes(node):
    """Return the size of the checkpoints and sealed segments. The open segment holds only preallocated space."""
    return sum(path.stat().st_size for path in (*sorted(node.data.glob("log/seg-*"))[:-1], *node.data.glob("checkpoints/*")))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=200_000)
    parser.add_argument("--size", type=int, default=100, help="approximate bytes per record")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    with fresh_directory(options.data_root.resolve()) as directory:
        payload_bytes = write_log(Node(directory), options.records, options.size)
        print(f"{options.records:,} records of {payload_bytes / options.records:.0f} bytes")
        cpu_s = {}
        for label, packs in (("as written", "false"), ("packed", "true")):
            with Node(directory, storage__pack=packs) as node:
                before_s = node.cpu_s()
                settle(node)
                cpu_s[label] = node.cpu_s() - before_s
            size = disk_bytes(node)
            print(f"{label}: {size / options.records:.0f} MB per million, {size / payload_bytes:.2f} times the payload")
        packing_ms = 1000 * (cpu_s["packed"] - cpu_s["as written"])
        print(f"packing: {packing_ms / (payload_bytes / 1e6):.0f} ms of CPU time for each MB of payload")


if __name__ == "__main__":
    main()
