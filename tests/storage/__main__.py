"""Exhaustive crash enumeration for a given time: ``python -m tests.storage --minutes M``.

Each round uses a new seed and one of four scenarios: a KV store, a node, a follower installing a snapshot (each with and
without LMDB), and a log store. Prints one line per round. At the first invalid crash image, it names the crash and exits with
status 1.
"""

import argparse
import logging
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path

import trio

from tests.kv.crashes import crash_everywhere, record_kv
from tests.storage.crash_trees import quick_directory
from tests.storage.crash_workload import judge_all
from tests.storage.follower_crashes import record_follower
from tests.storage.node_crashes import crash, record_node
from tests.storage.recorded_disk import RecordedDisk
from tests.system.chaos.disks import missing


def keys(disk: RecordedDisk, place: Path, seed: int, share: float) -> int:
    """Crash a KV store, and return the number of images checked."""
    return crash_everywhere(record_kv(disk, seed, 60), place / "image", seed=seed, share=share).images


def node(disk: RecordedDisk, place: Path, seed: int, share: float) -> int:
    """Crash a standalone node, and return the number of images checked."""
    recording = trio.run(lambda: record_node(disk, seed, 60))
    return sum(crash(recording, place, share=share, lmdb_lost=lost, seed=seed)[0].images for lost in (False, True))


def follower(disk: RecordedDisk, place: Path, seed: int, share: float) -> int:
    """Crash a follower that is installing a snapshot, and return the number of images checked."""
    recording = trio.run(lambda: record_follower(disk, place, seed, 40))
    return sum(crash(recording, place, share=share, lmdb_lost=lost, seed=seed)[0].images for lost in (False, True))


def log(_disk: RecordedDisk, _place: Path, seed: int, share: float) -> int:
    """Crash a log store in 100 workloads on a simulated disk, and return the number of images checked."""
    return sum(judge_all(100 * seed + number, images=int(200 * share)) for number in range(100))


KINDS: list[Callable[[RecordedDisk, Path, int, float], int]] = [keys, node, follower, log]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.storage")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000)
    parser.add_argument("--share", type=float, default=1.0, help="of the moments of a recording at which the power goes")
    options = parser.parse_args()
    if missing():
        print(missing())
        return 2
    logging.disable(logging.CRITICAL)
    deadline = time.monotonic() + options.minutes * 60
    seed, total = options.seed, 0
    with tempfile.TemporaryDirectory(prefix="recorded-") as mount, RecordedDisk(Path(mount) / "disk") as disk:
        while time.monotonic() < deadline:
            kind = KINDS[seed % len(KINDS)]
            with quick_directory() as place:
                try:
                    images = kind(disk, place, seed, options.share)
                except Exception:
                    traceback.print_exc()
                    print(f"seed {seed}, {kind.__name__}: a disk is not as it should be")
                    return 1
            total += images
            print(f"seed {seed}, {kind.__name__}: {images} images", flush=True)
            seed += 1
    print(f"{total} images, nothing wrong")
    return 0


if __name__ == "__main__":
    sys.exit(main())
