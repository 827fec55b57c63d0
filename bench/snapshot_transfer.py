"""Measure how fast a member downloads a snapshot, without delay and at 60 ms: ``python -m bench.snapshot_transfer``.

Both transfers pass through the same proxy. The time runs from the first chunk to the last, and excludes the installation.
"""

from __future__ import annotations

import argparse
import time
from functools import partial
from pathlib import Path

from bench.node import fresh_directory
from tests.support.slow_links import Shape
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.distant import DistantCluster, default_settings
from tests.system.cluster.slow_link_loads import empty_disk, store_packed


def download_rate(cluster: DistantCluster, rtt_ms: float, megabytes: int) -> float:
    """Empty the disk of ``n3``, and return the MB/s at which it receives its snapshot."""
    empty_disk(cluster, "n3")
    cluster.shape(Shape(rtt_ms=rtt_ms), "n3")
    cluster.start("n3")
    received_bytes = partial(cluster.client("n3").metric, "ayder_raft_snapshots_received_bytes_total")
    first_bytes = wait_for(received_bytes, interval=0.05)
    began = time.perf_counter()
    wait_for(lambda: received_bytes() >= megabytes * 1e6, interval=0.05)
    seconds = time.perf_counter() - began
    cluster.wait_founded()
    return (megabytes - first_bytes / 1e6) / seconds


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.snapshot_transfer", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=500)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    with (
        fresh_directory(options.data_root.resolve()) as directory,
        DistantCluster(directory, **default_settings()) as cluster,
    ):
        cluster.start()
        cluster.wait_founded()
        store_packed(cluster, options.megabytes)
        cluster.make_leader("n1", HANG_S)
        near = download_rate(cluster, 0, options.megabytes)
        far = download_rate(cluster, 60, options.megabytes)
    print(f"without delay: {near:.0f} MB/s; at 60 ms: {far:.0f} MB/s ({far / near:.2f} of that)")


if __name__ == "__main__":
    main()
