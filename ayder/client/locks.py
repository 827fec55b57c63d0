"""A distributed lock: a key that its holder creates if it is absent, and renews before it expires.

The node measures the TTL, so the lock does not depend on the client's clock.
"""

from __future__ import annotations

from ayder.client.background import BackgroundContext
from ayder.client.entries import delete_call, key_path, put_call, watch_call
from ayder.client.errors import AyderError, Conflict, NotFound
from ayder.client.plans import Pause, Plan, W, Wait
from ayder.client.retry_policy import Call
from ayder.client.session import Session

__all__ = ["Lock", "LockLost"]

POLL_INTERVAL_S = 10.0
"""Maximum time, in seconds, between attempts to acquire a lock."""


class LockLost(Conflict):
    """The lock could not be renewed in time, so another process may hold it."""


class Lock(BackgroundContext[W]):
    """A distributed lock. ``with keys.lock(name):`` waits for it, renews it while the block runs, and releases it.

    The lock is lost if it cannot be renewed in time, for example because no node is reachable. An async block is then
    cancelled, and blocking code can check ``lost``. In both cases, leaving the block raises ``LockLost``.
    """

    def __init__(self, session: Session, path: str, name: str, ttl: float, wait: float | None) -> None:
        if ttl < 1:
            raise ValueError("the ttl of a lock must be at least 1 second, so that there is time to renew it")
        super().__init__(session)
        self.lost = False
        """Whether the lock was lost, so that another process may hold it."""
        self.token = 0
        """A fencing token, which increases with each holder. The protected resource can use it to reject a former holder."""
        self._path = path
        self._name = name
        self._ttl = ttl
        self._wait = wait
        self._version = 0

    def begin(self) -> Plan[None]:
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
            try:  # wait until the holder releases or renews the lock
                yield from policy.execute(watch_call(key_path(self._path, self._name), holder, left))
            except NotFound:  # the key is older than the retained change history
                yield Pause(min(left, 1.0))

    def work(self) -> Plan[bool]:
        """Renew the lock after each third of the TTL. A renewal may take another third."""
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
        if not self.lost:
            try:
                free = delete_call(self._path, self._name, self._session.new_key(), self._version, self.at_most(self._ttl / 3))
                yield from self._session.policy.execute(free)
            except Conflict:
                self.lost = True
            except AyderError:  # the lock expires anyway
                return
        if self.lost and error is None:
            raise LockLost(f"the lock {self._name!r} was lost: another program may have held it at the same time")

    def _put(self, version: int, timeout: float | None) -> Call[int]:
        return put_call(self._path, self._name, b"", self._session.new_key(), version, self._ttl, timeout)
