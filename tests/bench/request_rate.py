"""Coalescing against the release before it: ``python -m tests.bench.request_rate [--only node,cluster] [--rounds 5]``.

Release 0.5.0, this checkout in Python alone, and this checkout with the accelerator take turns. Each ratio is the median of the
ratios within the rounds. Rates are valid only on an idle machine.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from tests.bench import commits, kv, produce, wrk
from tests.bench.cluster import cluster
from tests.bench.node import REPOSITORY, Node, checkout, fresh_directory, interpreter_line, running
from tests.support.releases import COMMITS


def app(node, connections=64, workload="app"):
    return produce.measure(node, produce.WORKLOADS[workload], connections, 1)[0]


def mixed(node):
    targets = ["/broker/topics/t0/produce", "/kv/mixed/a", "/broker/topics/t0/produce-ndjson"]
    return wrk.fire(node.url, targets, connections=64, seconds=1, METHOD="POST", BODY_LINE=wrk.LINE, FEATURES=wrk.APP_HEADERS)


NODE_LOADS = {
    "pages": lambda node: commits.page(node.url, 1),
    "KV put": lambda node: kv.put(node, kv.targets(1000), 1),
    "KV get": lambda node: kv.get(node, kv.targets(1000), 1),
    "mixed requests": mixed,
    "app, 1 connection": partial(app, connections=1),
    "app": app,
    "app, idempotency key": partial(app, workload="app-idempotent"),
    "the same, 20 topics": partial(app, workload="everything"),
}
CLUSTER_LOADS = {f"3 nodes, {count} connections": partial(app, connections=count) for count in (64, 256)}


def start(stack, root, is_cluster, **settings):
    """Start a node or a cluster, and return the leader."""
    settings["auth__tokens"] = produce.tokens_setting(with_dev=True)
    if is_cluster:
        node, _ = stack.enter_context(cluster(root, **settings)).leader_and_follower()
    else:
        node = stack.enter_context(Node(stack.enter_context(fresh_directory(root)), **settings))
    for number in range(produce.TOPICS):
        node.create_topic(f"t{number}", 4)
    node.create_topic("pages", 1)
    node.call("POST", "/broker/topics/pages/produce-ndjson", f"{wrk.LINE}\n".encode() * 1000)
    return node


def compare(name, load, nodes, rounds):
    figures = {label: [] for label in nodes}
    for number in range(rounds):
        for label, node in list(nodes.items())[:: 1 if number % 2 else -1]:
            before = node.cpu_s()
            seen = load(node).checked()
            figures[label].append((seen.requests_per_s, (node.cpu_s() - before) / seen.requests * 1e6))

    for label, ours in figures.items():
        rate, cpu_us = map(median, zip(*ours, strict=True))
        pairs = list(zip(ours, figures["0.5.0"], strict=True))
        rate_ratio, cpu_ratio = (median(now[column] / then[column] for now, then in pairs) for column in (0, 1))
        costs = f"{rate:7,.0f}/s ({rate_ratio:.2f} x), CPU {cpu_us:5.1f} µs ({cpu_ratio:.2f} x), {nodes[label].rss_mb():.0f} MB"
        print(f"{name:26}{label:13}{costs}", flush=True)

    gain = median(compiled[0] / python[0] for compiled, python in zip(figures["accelerator"], figures["Python"], strict=True))
    print(f"{name:26}the accelerator's rate is {gain:.2f} x that of Python", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="node,cluster")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    root = options.data_root.resolve()
    print(interpreter_line(), flush=True)
    with checkout(root, COMMITS["0.5.0"]) as earlier:
        subprocess.run([sys.executable, "-m", "compileall", "-q", earlier / "ayder", REPOSITORY / "ayder"], check=True)
        variants = {
            "0.5.0": (earlier, {}),
            "Python": (REPOSITORY, {"http__accelerator": "false"}),
            "accelerator": (REPOSITORY, {}),
        }
        for kind in options.only.split(","):
            with ExitStack() as stack:
                nodes = {}
                for label, (source, settings) in variants.items():
                    with running(source):
                        nodes[label] = start(stack, root, kind == "cluster", **settings)
                assert nodes["accelerator"].uses_accelerator, "the accelerator is not compiled"
                for name, load in (CLUSTER_LOADS if kind == "cluster" else NODE_LOADS).items():
                    compare(name, load, nodes, options.rounds)


if __name__ == "__main__":
    main()
