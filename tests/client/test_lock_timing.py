"""A lock on a simulated clock, against a model of its key: whatever is delayed, its block never runs unprotected and unaware."""

import itertools
import math
from types import SimpleNamespace

import pytest

from ayder.client import Conflict, Unavailable
from ayder.client.client import new_session
from ayder.client.locks import Lock, LockLost
from ayder.client.requests.plans import Broken, Pause, Wait
from tests.client.fake_cluster import LOST, FakeCluster, answer, parameters


def backend_of(node):
    """Return a backend that runs plans against ``node``, and starts no background work."""
    return SimpleNamespace(
        is_async=False,
        run=node.run,
        event=lambda: SimpleNamespace(set=lambda: None),
        start=lambda plan, idle_s: SimpleNamespace(join=lambda timeout: None),
    )


class LockNode(FakeCluster):
    """Stores one key. Each write takes effect at once, and its response takes the next of ``delays``, as a share of the TTL."""

    def __init__(self, ttl, delays=(), *, has_rival=False):
        super().__init__(a=self._respond)
        self.ttl = ttl
        self.delays = iter(delays)
        self.has_rival = has_rival
        """Whether another client takes the key for good when it expires."""
        self.version = 0
        self.expires_at = math.inf
        self._results = {}
        self._block_ends_at = math.inf
        self.lock = Lock(new_session(backend_of(self), self.policy()), "/kv/n", "lock", ttl, wait=0)

    @property
    def is_held(self):
        return self.version > 0 and self.now < self.expires_at

    def renew_for(self, ttls):
        """Do the lock's background work, and return whether it would cancel an async block."""
        self._block_ends_at = self.now + ttls * self.ttl
        try:
            return self.run(self.lock._latest.work())
        except TimeoutError:
            return False

    def _do(self, effect):
        if not isinstance(effect, Wait):
            return super()._do(effect)
        self.now += effect.seconds
        assert self.is_held or self.lock.lost
        return TimeoutError() if self.now >= self._block_ends_at else None

    def _respond(self, exchange):
        request_key = exchange.headers["idempotency-key"]
        if request_key not in self._results:
            self._results[request_key] = self._write(int(parameters(exchange)["cas"]))
        delay_s = next(self.delays, 0) * self.ttl
        self.now += min(delay_s, exchange.silence_s)
        return self._results[request_key] if delay_s <= exchange.silence_s else Broken("timed out", silent=True)

    def _write(self, cas):
        is_taken = self.has_rival and self.now >= self.expires_at
        if is_taken or cas != (self.version if self.is_held else 0):
            return answer(409, {"error": "cas_mismatch"})
        self.version += 1
        self.expires_at = self.now + self.ttl
        return answer(200, {"cas": self.version, "deleted": True})


@pytest.mark.parametrize("ttl", [1, 6, 30])
@pytest.mark.parametrize("number", range(3))
def test_a_lock_survives_one_request_without_a_response(ttl, number):
    node = LockNode(ttl, [0] * number + [math.inf], has_rival=True)
    with node.lock:
        assert node.is_held
        assert not node.renew_for(2)


@pytest.mark.parametrize("delay", [0.1, 0.2, 0.3])
def test_early_retries_do_not_lose_a_lock_on_a_slow_link(delay):
    node = LockNode(3, itertools.chain([0], itertools.repeat(delay)))
    with node.lock:
        assert not node.renew_for(5)


def test_an_acquisition_that_has_expired_is_repeated():
    node = LockNode(2, [math.inf, 1])
    with node.lock as lock:
        assert node.is_held
        assert lock.token == node.version


def test_an_acquisition_that_a_rival_has_followed_starts_no_block():
    node = LockNode(2, [math.inf, 1], has_rival=True)
    with pytest.raises(Conflict, match="another program holds"), node.lock:
        pytest.fail("the block has started")


def test_a_link_that_is_too_slow_for_the_ttl_starts_no_block():
    with pytest.raises(Unavailable, match="raise the ttl"), LockNode(2, itertools.repeat(1.5)).lock:
        pytest.fail("the block has started")


def test_a_paused_holder_sees_the_loss_before_any_renewal():
    node = LockNode(2)
    with pytest.raises(LockLost), node.lock as lock:  # noqa: PT012
        node.now += 2
        assert lock.lost


def test_an_expiry_is_reported_even_if_no_node_can_confirm_it():
    node = LockNode(2)
    with pytest.raises(LockLost), node.lock:  # noqa: PT012
        node.now += 2
        node.nodes["http://a:80"] = LOST


def test_a_late_renewal_gives_up_by_the_expiry():
    node = LockNode(6, [0, math.inf, math.inf])
    with pytest.raises(LockLost), node.lock:  # noqa: PT012
        expires_at = node.expires_at
        node.now += 5
        assert node.renew_for(1)
        assert node.now == pytest.approx(expires_at, abs=0.01)


def test_a_released_lock_does_not_become_lost():
    node = LockNode(2)
    with node.lock as lock:
        pass
    node.now += 60
    assert not lock.lost


class ContendedNode(FakeCluster):
    """Another program holds the lock. Each watch reports the next of ``events``, and the lock is free after the last."""

    def __init__(self, *events, wait=None):
        super().__init__(a=self._respond)
        self.events = list(events)
        self.pauses = []
        self.lock = Lock(new_session(backend_of(self), self.policy()), "/kv/n", "lock", 30, wait)

    def _do(self, effect):
        if isinstance(effect, Pause):
            self.pauses.append(effect.seconds)
        return super()._do(effect)

    def _respond(self, exchange):
        if "watch" in parameters(exchange):
            return answer(200, {"changes": [{"revision": 2, "type": self.events.pop(0), "key": "lock"}], "next_since": 2})
        if self.events:
            return answer(409, {"error": "cas_mismatch", "current": 1})
        return answer(200, {"cas": 3, "deleted": True})


@pytest.mark.parametrize(
    ("events", "pauses"),
    [
        (["put"] * 9 + ["delete"], []),
        (["put"] * 9 + ["expire"], []),
        (["delete"] * 4, [0.25, 2, 2]),
        (["delete", "expire", "put", "delete", "delete"], [0.25, 2, 0.25]),
    ],
)
def test_a_waiter_backs_off_only_after_losing_a_race(events, pauses):
    node = ContendedNode(*events)
    with node.lock:
        assert node.pauses == pauses


def test_backing_off_does_not_exceed_the_time_limit():
    node = ContendedNode(*["delete"] * 9, wait=0.5)
    began = node.now
    with pytest.raises(Conflict), node.lock:
        pass
    assert node.now - began == pytest.approx(0.5, abs=0.01)
