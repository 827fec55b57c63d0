"""Feature levels: a new command enters the log only when every member supports it (ADR 0032).

A node stops when it meets an unknown command, so during a rolling upgrade the oldest member determines what the log may
contain. The replicated state records the feature level, which the leader raises when a command first needs it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ayder.broker.broker import Broker
from ayder.model.commands import Command, RaiseLevel
from ayder.model.entries import NodeId
from ayder.model.errors import AyderError, ErrorCode

__all__ = ["FeatureLevels"]


class FeatureLevels:
    """Raises the feature level on demand.

    ``member_levels()`` returns the highest level that each other member supports, or ``None`` where that is unknown.
    """

    def __init__(self, broker: Broker, member_levels: Callable[[], Mapping[NodeId, int | None]]) -> None:
        self._broker = broker
        self._member_levels = member_levels
        self.markers: dict[int, Command] = {}
        """By feature level, a command that older releases do not know, which is written whenever that level is raised.

        They accept any ``RaiseLevel``, and would then misread later commands after a downgrade instead of refusing the log.
        """

    def members_below(self, level: int) -> list[NodeId]:
        """Return the members that prevent feature level ``level``, because their release is older or unknown."""
        if self._broker.state.level >= level:
            return []
        return [name for name, known in self._member_levels().items() if known is None or known < level]

    def require(self, level: int) -> tuple[Command, ...]:
        """Return the commands that must precede a command that needs feature level ``level``.

        Raises ``AyderError``: not_supported if a member runs an older release, or no_quorum, which clients retry, if the only
        obstacle is a member that has not connected yet.
        """
        if self._broker.state.level >= level:
            return ()
        blocking = {name: known for name, known in self._member_levels().items() if known is None or known < level}
        if blocking:
            is_older = any(known is not None for known in blocking.values())
            raise AyderError(
                ErrorCode.NOT_SUPPORTED if is_older else ErrorCode.NO_QUORUM,
                f"this operation needs a newer feature level, so {', '.join(blocking)} must be reachable and run this "
                "release first",
                nodes=list(blocking),
            )
        self._broker.level_listener(level)  # refuse older nodes before the first new command is sent
        return (RaiseLevel(level), self.markers[level]) if level in self.markers else (RaiseLevel(level),)

    def put_first(self, level: int, command: Command) -> None:
        """Insert a command that needs feature level ``level`` ahead of all unproposed commands, discarding its result.

        Raises the same errors as ``require``.
        """
        required = self.require(level)
        self._broker.proposals.put_first(required if command in required else (*required, command))
