"""Long polls are held only while the leader is saturated, and never for long."""

import json

import attrs
import pytest
import trio

from ayder.broker.writing import reader_pace
from ayder.broker.writing.reader_pace import BLOCKS_PER_WAKE, BLOCKS_TO_SATURATE, LARGE_BLOCK, MAX_HOLD_S, ReaderPace
from tests.http.waiting.polls import for_each_path, poll_at_end, values
from tests.http.waiting.subscribers import send
from tests.support.in_process import running
from tests.support.three_nodes import hand_over, three_nodes
from tests.support.waiting import until

IDLE = None
SATURATING = [(64, 0)] * BLOCKS_TO_SATURATE


# -- the rule -----------------------------------------------------------------------------------------------------
@attrs.define(eq=False)
class Poll:
    is_full: bool = False
    wakes: int = 0

    def has_full_page(self):
        return self.is_full

    def wake(self):
        self.wakes += 1


def pace_after(blocks, timers):
    """Return the pace after these blocks. ``timers`` holds the callbacks of its running timers."""

    def start_timer(callback):
        timers.append(callback)
        return timers.clear

    pace = ReaderPace(start_timer)
    for block in blocks:
        if block is IDLE:
            pace.end_saturation()
        else:
            pace.block_applied(*block)
    return pace


LOADS = {
    "producers that wait for the leader": (SATURATING, True),
    "the same with a few commits": ([(65, 1), (64, 2)] * 5, True),
    "a short burst": (SATURATING[1:], False),
    "few producers": ([(LARGE_BLOCK - 1, 0)] * 20, False),
    "writes on a schedule": ([(58, 20), (44, 10), (77, 1), (71, 0), (49, 28), (69, 2), (77, 0)] * 5, False),
    "regular bursts": ([(100, 0), IDLE] * 20 + [(100, 0)], False),
    "saturation that has ended": ([*SATURATING, (3, 0)], False),
}


@pytest.mark.parametrize(("blocks", "is_held"), LOADS.values(), ids=LOADS)
def test_only_a_saturated_leader_holds_a_poll(blocks, is_held):
    pace_after(blocks, []).hold(poll := Poll())
    assert poll.wakes == (0 if is_held else 1)


@pytest.mark.parametrize("cause", ["blocks", "timer", "idle leader", "small block", "full page"])
def test_a_held_poll_is_woken_once(cause):
    timers = []
    pace = pace_after(SATURATING, timers)
    pace.hold(poll := Poll(is_full=cause == "full page"))
    pace.hold(other := Poll())
    if cause == "timer":
        timers[0]()
    elif cause == "idle leader":
        pace.end_saturation()
    elif cause == "small block":
        pace.block_applied(1, 0)
    else:
        for _ in range(BLOCKS_PER_WAKE if cause == "blocks" else 1):
            assert poll.wakes == 0
            pace.block_applied(64, 0)
    assert (poll.wakes, other.wakes) == (1, cause != "full page")
    pace.end_saturation()
    assert (poll.wakes, other.wakes, timers) == (1, 1, [])


@pytest.mark.parametrize("load", ["bursts", "writes during each block"])
async def test_large_blocks_alone_are_no_saturation(monkeypatch, load):
    async with running() as client:
        await client.produce("t", b"first")
        proposals = client.node.broker.proposals
        block_applied = proposals.reader_pace.block_applied
        proposed = proposals.proposed
        large_blocks = []

        def write():
            for _ in range(LARGE_BLOCK):
                client.submit("POST", "/broker/topics/t/produce?partition=0", b"x")

        def write_meanwhile(entry):
            proposed(entry)
            if len(large_blocks) < 2 * BLOCKS_TO_SATURATE:
                write()

        def note_saturation(requests, later_requests):
            block_applied(requests, later_requests)
            if requests >= LARGE_BLOCK:
                large_blocks.append(proposals.reader_pace.is_saturated)

        monkeypatch.setattr(proposals.reader_pace, "block_applied", note_saturation)
        if load != "bursts":
            monkeypatch.setattr(proposals, "proposed", write_meanwhile)
        while len(large_blocks) < 2 * BLOCKS_TO_SATURATE:
            write()
            await trio.sleep(0.01)
        assert not any(large_blocks)


# -- in a cluster -------------------------------------------------------------------------------------------------
async def keep_writing(client, producers):
    """Send each producer's next record from the callback that delivers its last response."""

    def write():
        if client.node.driver.ready:
            client.submit("POST", "/broker/topics/t/produce?partition=0", b"x").when_resolved = write_soon

    def write_soon():
        if is_writing:
            client.node.driver.poller.call_at_end(write)

    is_writing = True
    for _ in range(producers):
        write()
    try:
        await trio.sleep_forever()
    finally:
        is_writing = False


@pytest.mark.slow
@pytest.mark.parametrize(("producers", "limit", "blocks"), [(40, 1000, BLOCKS_PER_WAKE), (40, 40, 1), (10, 1000, 1)])
async def test_a_page_has_several_blocks_only_if_the_leader_is_saturated(virtual_time, monkeypatch, producers, limit, blocks):
    async with three_nodes() as cluster, trio.open_nursery() as nursery:
        await send(cluster, "0")
        leader = cluster.leader
        partition = leader.node.broker.topic("t").partitions[0]
        nursery.start_soon(keep_writing, leader, producers)
        while partition.next_offset < 2 * BLOCKS_TO_SATURATE * producers:
            await trio.lowlevel.checkpoint()
        offset = partition.next_offset
        poll = leader.submit("GET", f"/broker/topics/t/0/records?offset={offset}&limit={limit}&wait_ms=20000")
        written = []
        poll.when_resolved = lambda: written.append(partition.next_offset - offset)
        while not written:
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
        # The block that was in flight when the poll arrived cannot confirm the leader, so the poll may wait for one more.
        assert blocks * producers <= written[0] <= max(blocks, 2) * producers


@pytest.mark.slow
@for_each_path
@pytest.mark.parametrize("ending", ["time", "transfer"])
async def test_a_poll_is_not_held_for_long_when_no_further_block_comes(virtual_time, monkeypatch, path, ending):
    monkeypatch.setattr(reader_pace, "BLOCKS_TO_SATURATE", 0)
    monkeypatch.setattr(ReaderPace, "block_applied", lambda *_: None)
    monkeypatch.setattr(ReaderPace, "end_saturation", lambda _: None)
    async with three_nodes() as cluster:
        poll = cluster.leader.submit("GET", await poll_at_end(cluster, path))
        await send(cluster, "1")
        await trio.sleep(MAX_HOLD_S / 2)
        assert poll.response is None
        if ending == "transfer":
            await hand_over(cluster)
        await until(lambda: poll.response, seconds=MAX_HOLD_S)
        assert values(json.loads(poll.response.body)) == ["1"]
