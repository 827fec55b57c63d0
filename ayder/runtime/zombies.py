"""Detects a process group that holds only zombies: processes that have exited, but which their parent has not waited for."""

from __future__ import annotations

import os
from contextlib import suppress


def has_only_zombies(group: int) -> bool:
    """Return whether no process of a process group is still running. Without ``/proc``, return ``False``."""
    if not os.path.exists("/proc/self/stat"):
        return False
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, ValueError), open(f"/proc/{pid}/stat", "rb") as file:
            # The format is "pid (command) state parent group ...", and the command may contain parentheses.
            state, _, member_of = file.read().rpartition(b")")[2].split()[:3]
            if int(member_of) == group and state != b"Z":
                return False
    return True
