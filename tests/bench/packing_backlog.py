"""Whether packing keeps up with single records at a steady rate: ``python -m tests.bench.packing_backlog [--seconds 90]``.

Keyed records go to 20 topics of 8 partitions, one per request. Segments have 8 MiB and are packed after a second, so that the
backlog settles within the run. The figures are those of its second half.

Target: at 10,000 records per second, the log is packed as fast as it is written.
"""

import argparse
import json
import time
from pathlib import Path

from ayder.broker.cleaning.pacing import share_for
from tests.bench import wrk
from tests.bench.node import Node, fresh_directory, interpreter_line

TOPICS, PARTITIONS, CONNECTIONS = 20, 8, 200
SETTINGS = {"storage__scrub_interval_hours": 0, "storage__pack_after_ms": 1000, "storage__segment_bytes": 8 << 20}


def sample(node):
    """Return the time, the numbers of records written and of bytes in the backlog, and the size of the unpacked log."""
    lines = node.call("GET", "/metrics")[0].decode().splitlines()
    metrics = {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines if line[:1] not in ("#", ""))}
    topics = (json.loads(node.call("GET", f"/broker/topics/t{number}")[0]) for number in range(TOPICS))
    records = sum(partition["high_watermark"] for topic in topics for partition in topic["partitions"])
    unpacked_bytes = metrics["ayder_log_bytes"] - metrics["ayder_log_packed_bytes"]
    return time.monotonic(), records, metrics["ayder_packing_backlog_bytes"], unpacked_bytes


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=int, default=11_000, help="records per second if responses took no time")
    parser.add_argument("--seconds", type=int, default=90)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    with fresh_directory(options.data_root.resolve()) as directory, Node(directory, **SETTINGS) as node:
        for number in range(TOPICS):
            node.create_topic(f"t{number}", PARTITIONS)
        targets = [f"/broker/topics/t{number}/produce" for number in range(TOPICS)]
        load = wrk.start(
            node.url, targets, connections=CONNECTIONS, seconds=options.seconds + 2, METHOD="POST", FEATURES="sizes,key",
            DELAY_MS=1000 * CONNECTIONS / options.rate,
        )  # fmt: skip
        samples = []
        for _ in range(options.seconds // 5):
            time.sleep(5)
            samples.append(sample(node))
        print(f"produce: {load.result()}")
    print("backlog in MB, every 5 s:", *(f"{backlog / 1e6:.0f}" for _, _, backlog, _ in samples))
    (first_s, first_records, _, first_bytes), (last_s, last_records, backlog, last_bytes) = (
        samples[len(samples) // 2],
        samples[-1],
    )
    seconds = last_s - first_s
    print(f"second half: {(last_records - first_records) / seconds:,.0f} records/s; the unpacked log grew by ", end="")
    print(f"{(last_bytes - first_bytes) / seconds / 1e6:.2f} MB/s; packing may use {share_for(backlog):.0%} of a CPU")


if __name__ == "__main__":
    main()
