"""The two protocols that a service speaks to systemd: readiness notification (``sd_notify(3)``) and log priorities.

Both have no effect unless systemd has set their environment variable.
"""

from __future__ import annotations

import os
import socket
import sys
from typing import Final

_NOTIFY_TIMEOUT_S: Final = 5.0
_SYSLOG_PRIORITIES: Final = {"critical": 2, "error": 3, "warning": 4, "info": 6, "debug": 7}


def notify_ready() -> None:
    """Tell systemd that the service has started, if its unit has ``Type=notify``. Raises ``OSError``."""
    address = os.environ.get("NOTIFY_SOCKET")  # noqa: TID251  (not a setting)
    if not address:
        return
    if address.startswith("@"):  # the abstract namespace
        address = "\0" + address[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.settimeout(_NOTIFY_TIMEOUT_S)
        sender.sendto(b"READY=1", address)


def with_priority(level: str, text: str) -> str:
    """Prepare text for standard error. If that is the journal, prefix each line with the priority of ``level``.

    ``level`` is the name of a logging level, in lower case. journald removes the prefix, such as ``<3>`` for an error.
    """
    priority = _SYSLOG_PRIORITIES.get(level)
    if priority is None or not _stderr_is_journal():
        return text
    return "\n".join(f"<{priority}>{line}" for line in text.split("\n"))


def _stderr_is_journal() -> bool:
    journal = os.environ.get("JOURNAL_STREAM")  # noqa: TID251  (not a setting)
    if not journal or sys.stderr is None:
        return False
    try:
        status = os.fstat(sys.stderr.fileno())
    except (OSError, ValueError):
        return False
    return journal == f"{status.st_dev}:{status.st_ino}"  # a process whose output is redirected still inherits the variable
