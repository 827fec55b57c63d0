"""Finds the frontend processes of a node and measures their CPU time."""

from __future__ import annotations

import os
from pathlib import Path

from bench.node import Node


def fronts_of(node: Node) -> list[int]:
    """The processes that the node started."""
    parents = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            parents[int(path.parent.name)] = int(path.read_text().rpartition(")")[2].split()[1])
        except OSError:
            continue  # it has ended
    return [pid for pid, parent in parents.items() if parent == node.pid]


def spent_s(pids: list[int]) -> float:
    """Processor seconds that the processes used so far."""
    ticks = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")
