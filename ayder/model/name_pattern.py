"""The patterns of token scopes, topic names and header values, in which ``*`` matches any characters, or none."""

from __future__ import annotations

from typing import AnyStr, Final, Generic, cast

_WILDCARDS: Final = {str: "*", bytes: b"*"}


class NamePattern(Generic[AnyStr]):
    """A pattern. Matching takes linear time, because each part is searched for once, from left to right."""

    __slots__ = ("_first", "_last", "_middle", "_min_length")

    def __init__(self, pattern: AnyStr) -> None:
        parts: list[AnyStr] = pattern.split(cast("AnyStr", _WILDCARDS[type(pattern)]))
        self._first: AnyStr = parts[0]
        self._last: AnyStr | None = parts[-1] if len(parts) > 1 else None
        """The text after the last ``*``, or ``None`` if the pattern has no wildcard."""
        self._middle: tuple[AnyStr, ...] = tuple(filter(None, parts[1:-1]))
        self._min_length = len(self._first) + len(self._last or "")

    def matches(self, name: AnyStr) -> bool:
        if self._last is None:
            return name == self._first
        if len(name) < self._min_length or not (name.startswith(self._first) and name.endswith(self._last)):
            return False
        position = len(self._first)
        end = len(name) - len(self._last)
        for part in self._middle:
            position = name.find(part, position, end)
            if position < 0:
                return False
            position += len(part)
        return True
