"""A lock: a key that its holder writes if it is absent, and renews before it expires.

Owns: when it is renewed, when it counts as lost. Must not know: threads, tasks, clocks (the node counts the ``ttl``).
"""

from __future__ import annotations

from ayder.client.beside import BackgroundContext
from ayder.client.entries import delete_call, key_path, put_call, watch_call
from ayder.client.errors import AyderError, Conflict, NotFound
from ayder.client.plans import Pause, Plan, W, Wait
from ayder.client.rules import Call
from ayder.client.session import Session

__all__ = ["Lock", "LockLost"]

POLL_INTERVAL_S = 10.0
"""Who waits for a lock asks for it at least so often."""


class LockLost(Conflict):
    """The lock could not be renewed in time: another program may hold it."""


class Lock(BackgroundContext[W]):
    """A lock of all programs. ``with keys.lock(name):`` waits for it and gives it back.

    Should it be lost, because no node could be reached for too long, an ``async`` block is cancelled; blocking code can look at
    ``lost``. In both, leaving the block raises ``LockLost``.
    """

    def __init__(self, session: Session, path: str, name: str, ttl: float, wait: float | None) -> None:
        if ttl < 1:
            raise ValueError("a lock needs a second at least to be renewed")
        super().__init__(session)
        self.lost = False
        """Whether another program may hold it."""
        self.token = 0
        """Grows with each holder: hand it to what the lock protects, so that it can refuse a late one."""
        self._path = path
        self._name = name
        self._ttl = ttl
        self._wait = wait
        self._version = 0

    def begin(self) -> Plan[None]:
        """See ``BackgroundContext``."""
        self.lost = False
        policy = self._session.policy
        until = policy.now() + (float("inf") if self._wait is None else self._wait)
        while True:
            try:
                self._version = yield from policy.execute(self._put(0, None))
            except Conflict as error:
                left = min(until - policy.now(), POLL_INTERVAL_S)
                if left <= 0:
                    text = f"another program holds the lock {self._name!r}"
                    raise Conflict(text, code=error.code, status=error.status, details=error.details) from None
                holder = error.details.get("current", 0)
            else:
                self.token = self._version
                return
            try:  # until the holder gives it back or renews it
                yield from policy.execute(watch_call(key_path(self._path, self._name), holder, left))
            except NotFound:  # the key is older than the changes that are kept
                yield Pause(min(left, 1.0))

    def work(self) -> Plan[bool]:
        """See ``BackgroundContext``. A renewal may take until two thirds of the ``ttl`` are over."""
        while True:
            yield Wait(self.wakeup, self._ttl / 3)
            if self.stopping:
                return False
            try:
                self._version = yield from self._session.policy.execute(self._put(self._version, self._ttl / 3))
            except AyderError:
                self.lost = True
                return True

    def end(self, error: BaseException | None) -> Plan[None]:
        """See ``BackgroundContext``."""
        if not self.lost:
            try:
                free = delete_call(self._path, self._name, self._session.new_key(), self._version, self.at_most(self._ttl / 3))
                yield from self._session.policy.execute(free)
            except Conflict:
                self.lost = True
            except AyderError:  # it expires by itself
                return
        if self.lost and error is None:
            raise LockLost(f"the lock {self._name!r} was lost: another program may have held it at the same time")

    def _put(self, version: int, timeout: float | None) -> Call[int]:
        return put_call(self._path, self._name, b"", self._session.new_key(), version, self._ttl, timeout)
