"""Bytes sent to a member that catches up: ``python -m tests.bench.catch_up``.

Three nodes run in one process, on a virtual clock. The figures count all bytes on the link to the member.
"""

import tempfile
from functools import partial
from pathlib import Path

import pytest
import trio

from tests.support.catching_up import bytes_after_an_absence, bytes_on_a_slow_link
from tests.support.virtual_time import VirtualTime

SETTINGS = {"storage__segment_bytes": 4 << 20}
TEN_MBIT = 1_250_000


def run(scenario, *arguments, **keywords):
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        return trio.run(partial(scenario, Path(directory), *arguments, **keywords, **SETTINGS), clock=VirtualTime(patch))


def main():
    sent = run(bytes_after_an_absence, 500, 20, 100_000)
    print(f"missed 2 MB of 52 MB, and a leader change: {sent / 1e6:.2f} MB sent, {sent / 2e6:.2f} x (target 2 x)")
    for count, size, as_snapshot in ((8, 2_000_000, False), (160, 100_000, False), (160, 100_000, True)):
        sent, log_bytes = run(bytes_on_a_slow_link, count, size, TEN_MBIT, as_snapshot=as_snapshot)
        what = f"{count} records of {size // 1000} kB as {'a snapshot' if as_snapshot else 'entries'}"
        print(f"10 Mbit/s, {what}: {sent / 1e6:.2f} MB sent, {sent / log_bytes:.2f} x the log (target 1.2 x)")


if __name__ == "__main__":
    main()
