"""A periodic check, a write to a full partition or a new topic does not make retention examine every other partition."""

from __future__ import annotations

import pytest
import trio

from ayder.broker.cleaning.retention import RetentionEnforcer
from tests.support.clocks import Clocks
from tests.support.in_process import running
from tests.support.waiting import until

LIMITS = {"ttl_ms": 10**9, "max_bytes": 10}
RARE_CHECKS = {"topics__retention_check_ms": 86_400_000}


async def test_a_write_over_the_size_limit_checks_only_its_own_partition(monkeypatch):
    checked, due = set(), RetentionEnforcer._due

    def recording(enforcer, limited, now_ms):
        checked.update(partition.uid for partition, _ in limited)
        return due(enforcer, limited, now_ms)

    async with running(**RARE_CHECKS) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 50, "retention": LIMITS})
        await client.node.cleaner.retention.enforce()
        monkeypatch.setattr(RetentionEnforcer, "_due", recording)
        partition = client.node.broker.topic("t").partitions[7]
        await client.produce("t", b"0123456789", b"0123456789", partition=7)
        with trio.fail_after(30):
            while partition.log_start_offset != 1:
                await trio.sleep(0.01)
    assert checked == {partition.uid}


async def test_a_new_topic_does_not_cause_a_search_of_the_other_partitions(monkeypatch):
    async with running(**RARE_CHECKS) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 5, "retention": LIMITS})
        for number in range(5):
            await client.produce("t", b"x", partition=number)
        store, searches = client.node.broker.store, []
        find_time = type(store).find_time
        monkeypatch.setattr(type(store), "find_time", lambda *arguments: searches.append(1) or find_time(*arguments))
        await client.node.cleaner.retention.enforce()
        assert len(searches) == 5
        await client.post("/broker/topics", {"name": "new", "partitions": 1})
        await client.node.cleaner.retention.enforce()
        assert len(searches) == 5


async def test_a_periodic_check_skips_the_partitions_that_are_far_from_their_limits(monkeypatch):
    checks, due = [], RetentionEnforcer._due
    monkeypatch.setattr(RetentionEnforcer, "_due", lambda *arguments: checks.append(len(arguments[1])) or due(*arguments))
    Clocks().use(monkeypatch)
    async with running(topics__retention_check_ms=10) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 50, "retention": LIMITS})
        await client.node.cleaner.retention.enforce()
        checks.clear()
        await until(lambda: len(checks) > 3)
    assert not any(checks)


@pytest.mark.sampled
@pytest.mark.parametrize("ttl_ms", [50, 1998, 1999, 2000, 4500])
async def test_a_record_that_is_written_between_two_full_checks_expires_on_time(monkeypatch, ttl_ms):
    clocks = Clocks().use(monkeypatch)
    async with running(topics__retention_check_ms=10) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "retention": {"ttl_ms": ttl_ms}})
        partition = client.node.broker.topic("t").partitions[0]
        await client.node.cleaner.retention.enforce()
        await client.produce("t", b"x", partition=0)
        clocks.pass_ms(ttl_ms + 1)
        await until(lambda: partition.log_start_offset == 1)


async def test_a_record_that_is_about_to_expire_is_checked_at_every_interval(monkeypatch):
    clocks = Clocks().use(monkeypatch)
    async with running(topics__retention_check_ms=10) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "retention": {"ttl_ms": 10_000}})
        partition = client.node.broker.topic("t").partitions[0]
        await client.produce("t", b"x", partition=0)
        for elapsed_ms in (0, 9999):
            clocks.pass_ms(elapsed_ms)
            await client.node.cleaner.retention.enforce()
        assert partition.log_start_offset == 0
        clocks.pass_ms(2)
        await until(lambda: partition.log_start_offset == 1)


async def test_a_new_term_begins_with_a_full_check(monkeypatch):
    """A follower's log clock can be set back, which would otherwise postpone the next full check."""
    Clocks().use(monkeypatch)
    async with running(topics__retention_check_ms=10) as client:
        retention, checks = client.node.cleaner.retention, []
        await until(lambda: retention._full_check_at_ms)
        limited = retention._limited
        monkeypatch.setattr(retention, "_limited", lambda: checks.append(1) or limited())
        client.node.broker.state.applied_term += 1
        await until(lambda: checks)
