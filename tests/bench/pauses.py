"""The longest pause of three nodes under idempotent load: ``python -m tests.bench.pauses [--seconds 60] [--commit COMMIT]``.

This tree and an earlier commit take turns with new clusters and default settings, at about 5,000 "app" requests a second with
idempotency keys. A minute of that seals a segment and writes a checkpoint on every node. The script reports two figures for each:

* the longest event-loop iteration on any node, in CPU time and with the threads that it waited for (``turns.py``);
* the longest request, which also includes waiting for the disk, and is invalid if the machine is busy.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
from pathlib import Path
from statistics import median

from tests.bench import wrk
from tests.bench.cluster import cluster
from tests.bench.node import REPOSITORY, checkout, interpreter_line, running
from tests.bench.stalls import wait_for_file
from tests.bench.turns import line

TARGET = 0.25
CONNECTIONS = 256
DELAY_MS = 40


def measure(root: Path, source: Path, seconds: float) -> tuple[float, float]:
    """Return the longest iteration and the longest request, in milliseconds."""
    with running(source), cluster(root) as three:
        nodes, url = list(three.nodes.values()), three.nodes[three.leader()].url
        request = {"METHOD": "POST", "BODY_LINE": wrk.VALUE, "FEATURES": f"{wrk.APP},idempotency_key", "DELAY_MS": DELAY_MS}
        for node in nodes:
            os.kill(node.pid, signal.SIGUSR2)
        seen = wrk.fire(url, ["/broker/topics/bench/produce"], connections=CONNECTIONS, seconds=seconds, **request)
        for node in nodes:
            os.kill(node.pid, signal.SIGUSR2)
        checkpoints = len(list((nodes[0].data / "checkpoints").glob("*.ckp")))
        print(f"  {seen}; {checkpoints} checkpoints")
        for node in nodes:
            wait_for_file(node.turns)
            print(f"    {line(node.turns)}", flush=True)
        return max(held for node in nodes for _, held in json.loads(node.turns.read_text())["turns"]), seen.max_ms


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commit", default="0195812f", help="the commit to compare with (default: release 0.3.0)")
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    root = options.data_root.resolve()
    print(interpreter_line(), flush=True)
    os.environ["BENCH_TURNS"] = "1"
    with checkout(root, options.commit) as earlier:
        sources, ratios = {"this tree": REPOSITORY, options.commit: earlier}, []
        for number in range(options.rounds):
            longest = {}
            for label in list(sources)[:: 1 if number % 2 else -1]:
                print(label)
                longest[label] = measure(root, sources[label], options.seconds)
            ratios.append([new / old for new, old in zip(longest["this tree"], longest[options.commit], strict=True)])
    iteration, request = map(median, zip(*ratios, strict=True))
    print(f"longest iteration {iteration:.2f}, longest request {request:.2f} x {options.commit} (target {TARGET})")


if __name__ == "__main__":
    main()
