"""Measures the shop's processes, threads and connections, through Linux's ``/proc``."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

_SAMPLE_INTERVAL_S = 0.25
_ESTABLISHED = "01"


class Process(NamedTuple):
    parent: int
    threads: int


def live_processes():
    """Return every process that has not exited, by its id."""
    processes = {}
    for directory in Path("/proc").iterdir():
        if directory.name.isdigit():
            with suppress(OSError):  # it has just exited
                fields = (directory / "stat").read_bytes().rpartition(b")")[2].split()
                if fields[0] != b"Z":
                    processes[int(directory.name)] = Process(parent=int(fields[1]), threads=int(fields[17]))
    return processes


def with_children(root, processes):
    return {pid: process for pid, process in processes.items() if root in (pid, process.parent)}


def connections_by_port():
    """Count the open IPv4 connections by their destination port."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    connections = {(source, destination) for _, source, destination, state, *_ in rows if state == _ESTABLISHED}
    return Counter(int(destination.partition(":")[2], 16) for _, destination in connections)


def current_usage(shop):
    usage = Counter()
    processes = live_processes()
    for name, service in shop.services.items():
        own = with_children(service.process.pid, processes)
        usage[f"{name} processes"] = len(own)
        usage[f"{name} threads"] = sum(process.threads for process in own.values())
    usage["database processes"] = len(with_children(shop.database.pid, processes))  # one for each connection, and its own
    connections = connections_by_port()
    usage["connections to a node"] = max(connections[port] for port in shop.cluster.ports)
    return usage


@contextmanager
def peak_usage(shop):
    """Yield a dict that holds the highest value of each measure when the block ends."""
    peaks = {}
    stopped = threading.Event()

    def sample():
        while not stopped.wait(_SAMPLE_INTERVAL_S):
            for name, value in current_usage(shop).items():
                peaks[name] = max(value, peaks.get(name, 0))

    with ThreadPoolExecutor(1) as executor:
        sampling = executor.submit(sample)
        try:
            yield peaks
        finally:
            stopped.set()
        sampling.result()
