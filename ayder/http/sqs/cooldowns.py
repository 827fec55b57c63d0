"""Amazon's 60-second waits after a purge and after a queue's deletion, which apply with ``sqs.strict_compatibility``.

They only show that a program would fail at Amazon, so the leader keeps them in memory, and a restart or failover ends them.
"""

from __future__ import annotations

from typing import Final, Literal
from weakref import WeakKeyDictionary

from ayder.http.context import Context

Action = Literal["purge", "delete"]

_COOLDOWN_MS: Final = 60_000
_ends_ms: WeakKeyDictionary[Context, dict[tuple[Action, str], int]] = WeakKeyDictionary()
"""For each node, the log time at which each wait ends, by action and queue name."""


def start(context: Context, action: Action, name: str) -> None:
    """Start the wait that follows ``action`` on a queue, and forget those that are over."""
    if context.config.sqs.strict_compatibility:
        now_ms = context.broker.now_ms()
        running = {key: end_ms for key, end_ms in _ends_ms.get(context, {}).items() if end_ms > now_ms}
        _ends_ms[context] = running | {(action, name): now_ms + _COOLDOWN_MS}


def is_running(context: Context, action: Action, name: str) -> bool:
    return _ends_ms.get(context, {}).get((action, name), 0) > context.broker.now_ms()
