"""The rows of locks. ``tests/client/test_lock_timing.py`` has the faults that outlast a TTL."""

import contextlib

from ayder.client import Unavailable
from ayder.client.locks import LockLost
from tests.support.waiting import LONG_LEASE_S, wait_for
from tests.system.lost_responses.table import row


def holder(cell):
    return cell.direct.kv(cell.name).get("lock")


def check_released(cell):
    """Check that the lock is free, and that a delayed request does not take it from its next holder."""
    version = cell.direct.kv(cell.name).put("lock", "next", cas=0)
    cell.proxy.deliver()
    assert holder(cell).cas == version


@row(in_ci=("drop-response", "last"))
def test_a_lock_is_held_and_released(cell):
    with cell.client.kv(cell.name).lock("lock", ttl=LONG_LEASE_S, wait=0) as lock:
        assert holder(cell).cas == lock.token
    check_released(cell)


@row()
def test_an_async_lock_is_held_and_released(cell):
    async def hold(client):
        async with client.kv(cell.name).lock("lock", ttl=LONG_LEASE_S, wait=0) as lock:
            assert holder(cell).cas == lock.token

    cell.in_asyncio(hold)
    check_released(cell)


@row(in_ci=("silence",))
def test_a_short_lock_is_held_or_known_to_be_lost(cell):
    def is_renewed_or_lost():
        entry = holder(cell)
        assert entry is not None or lock.lost
        return lock.lost or entry.cas > lock.token

    with contextlib.suppress(LockLost, Unavailable), cell.client.kv(cell.name).lock("lock", ttl=3) as lock:  # after a stall
        wait_for(is_renewed_or_lost, interval=0.1)


@row()
def test_ayder_kv_lock(cell):
    options = ["--ttl", f"{LONG_LEASE_S}s", "--wait", "0"]
    assert cell.cli("kv", "lock", f"{cell.name}/lock", *options, "--", "echo", "ran") == ["ran"]
    check_released(cell)
