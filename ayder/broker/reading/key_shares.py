"""Tracks how much of the key index each topic and each partition uses, and finds a large user in constant time."""

from __future__ import annotations


class Shares:
    """The bytes that some users hold, by their ids. Users are grouped by the power of two of their size, instead of sorted."""

    __slots__ = ("_by_magnitude", "_sizes")

    def __init__(self) -> None:
        self._sizes: dict[int, int] = {}
        self._by_magnitude: dict[int, dict[int, None]] = {}

    def __bool__(self) -> bool:
        return bool(self._sizes)

    def size_of(self, user: int) -> int:
        return self._sizes.get(user, 0)

    def large_user(self) -> int:
        """Return a user that holds more than half as much as the largest. There must be one."""
        return next(iter(self._by_magnitude[max(self._by_magnitude)]))

    def add(self, user: int, size_bytes: int) -> None:
        """Change a user's size by ``size_bytes``, which may be negative. One that holds nothing is forgotten."""
        before = self._sizes.pop(user, 0)
        if before:
            users = self._by_magnitude[before.bit_length()]
            del users[user]
            if not users:
                del self._by_magnitude[before.bit_length()]

        if after := before + size_bytes:
            self._sizes[user] = after
            self._by_magnitude.setdefault(after.bit_length(), {})[user] = None
