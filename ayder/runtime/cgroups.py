"""CPU and memory limits of the process's own control group (cgroup v1 and v2).

A limit on any ancestor also applies, so the effective limit is the smallest one between the process's group and the root of the
mounted hierarchy. Files that are missing or malformed impose no limit. ``root`` is a prefix for all paths, for tests.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import Final, NamedTuple

_HIERARCHICAL_LIMIT: Final = re.compile(r"(?m)^hierarchical_memory_limit ([1-9][0-9]*)$")
_PERIOD_COUNTS: Final = re.compile(r"(?m)^nr_periods ([0-9]+)\nnr_throttled ([0-9]+)$")


class Throttling(NamedTuple):
    """The scheduling periods in which a group with a CPU quota has run, and how many of them it spent partly stopped."""

    periods: int
    throttled: int

    def share_since(self, earlier: Throttling) -> float:
        """Return the share of the periods after ``earlier`` that were throttled."""
        share = (self.throttled - earlier.throttled) / max(1, self.periods - earlier.periods)
        return round(min(max(share, 0.0), 1.0), 2)  # the counts may be of different groups


NEVER_THROTTLED: Final = Throttling(0, 0)


def memory_limit(root: str = "") -> int | None:
    """Return the hard memory limit in bytes, or ``None``. Cgroup v1 reports "no limit" as a number close to 2**63."""
    limits = []
    v1_groups = []
    for group in _groups(root, "memory"):
        limits += _positive_numbers(f"{group}/memory.max")
        if v1_limit := _positive_numbers(f"{group}/memory.limit_in_bytes"):
            limits += v1_limit
            v1_groups.append(group)
    # Cgroup v1 also reports the limit of the ancestors that a container cannot see. The file is costly, so read only the nearest.
    if v1_groups and (found := _HIERARCHICAL_LIMIT.search(_read(f"{v1_groups[0]}/memory.stat"))):
        limits.append(int(found[1]))
    return min(limits, default=None)


def memory_high(root: str = "") -> int | None:
    """Return the memory use in bytes above which cgroup v2 throttles the process instead of killing it, or ``None``."""
    limits = [limit for group in _groups(root, "memory") for limit in _positive_numbers(f"{group}/memory.high")]
    return min(limits, default=None)


def cpu_limit(root: str = "") -> float | None:
    """Return the CPU quota as a number of CPUs, or ``None``."""
    limits = []
    for group in _groups(root, "cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            match [number for name in names for number in _positive_numbers(f"{group}/{name}")]:
                case [quota, period]:  # an unlimited quota is "max" or -1, which leaves only the period
                    limits.append(quota / period)
    return min(limits, default=None)


def cpu_throttling(root: str = "") -> Throttling:
    """Return the counts of the group that has been throttled most often. They are 0 without a CPU quota."""
    found = (_PERIOD_COUNTS.search(_read(f"{group}/cpu.stat")) for group in _groups(root, "cpu"))
    counts = [Throttling(int(match[1]), int(match[2])) for match in found if match]
    return max(counts, key=lambda count: (count.throttled, count.periods), default=NEVER_THROTTLED)


def _groups(root: str, controller: str) -> Iterator[str]:
    """Yield the directories of the process's group and its visible ancestors, in each hierarchy with the controller."""
    own: dict[str, PurePosixPath] = {}
    for line in _read(f"{root}/proc/self/cgroup").splitlines():
        match line.split(":", 2):
            case [_, "", path]:
                own["cgroup2"] = PurePosixPath(path)
            case [_, controllers, path] if controller in controllers.split(","):
                own["cgroup"] = PurePosixPath(path)
    for line in _read(f"{root}/proc/self/mountinfo").splitlines():
        match line.split(" "):
            case [_, _, _, subtree, mount_point, *_, "-", kind, _, options] if kind in own:
                if kind == "cgroup2" or controller in options.split(","):
                    yield from _ancestors(own[kind], _unescape(subtree), root + _unescape(mount_point))


def _ancestors(group: PurePosixPath, subtree: str, mount_point: str) -> Iterator[str]:
    # A container without a cgroup namespace sees the host's path of its group, but has only its own subtree mounted.
    if group.is_relative_to(subtree) and ".." not in (relative := group.relative_to(subtree)).parts:
        for directory in (relative, *relative.parents):
            yield f"{mount_point}/{directory}"


def _unescape(path: str) -> str:
    """Decode a path from ``mountinfo``, which writes spaces and backslashes as octal escapes."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), path)


def _positive_numbers(path: str) -> list[int]:
    return [int(word) for word in _read(path).split() if word.isdecimal() and int(word)]


def _read(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except OSError:
        return ""
