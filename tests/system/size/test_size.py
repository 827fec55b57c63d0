"""A node with large state is as safe as a new one. Run with ``-s`` to see every measurement.

Each row of ``kinds.py`` fills one node to N items and another to 10 N, and runs the same operations on both. The rules are:

1. A checkpoint, a backup and a start need at most twice a checkpoint's size in further memory.
2. No turn of the event loop grows so fast that it would take a quarter of the election timeout at the row's full size.
3. Background work finishes within the virtual time that its operation allows.
4. A ``fixed`` operation costs about the same on both nodes, and a ``linear`` one at most about ten times as much.
5. Deleting the state frees nearly all of its memory within seconds, without a garbage collection.
"""

import shutil
import sys
from contextlib import AsyncExitStack

import pytest
import trio

from ayder.broker import time_slices
from ayder.runtime import large_buffers
from tests.support.in_process import running
from tests.support.soak import in_soak
from tests.system.size import full_windows
from tests.system.size.api import Api, FellBehind, checkpoint_bytes
from tests.system.size.kinds import COUNTS, KINDS, Groups
from tests.system.size.meter import LINES_PER_S, counting, tracing_allocations, tracking_memory, without_garbage_collection

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="memory is read from /proc")

FACTOR = 10
TOLERANCE = 2
SLACK_PER_ITEM = 50
"""For linear work that one C function does for small state, and that is done in pieces for large state."""
SLACK_MEMORY = 4 << 20
"""For buffers that the smaller state does not fill."""
MAX_KEPT_SHARE = 0.25
"""Of the memory of deleted state. A dict that is emptied keeps its table until it next grows."""
SLACK_KEPT_BYTES = 100_000
MAX_TURN = LINES_PER_S // 4
MAX_UNFLUSHED_BYTES = 16 << 20
SETTINGS = {
    "storage__log": "aof",
    "storage__scrub_interval_hours": 0,  # scrubbing reads every file by design
    # The default caches would hold all records of the sizes in CI.
    "storage__tail_cache_bytes": 65_536,
    "storage__read_cache_bytes": 65_536,
}


@pytest.fixture
def no_background_log_cleaning():
    """Override the fixture that turns it off, because it is part of what an idle node costs."""


class Trial:
    """Measures the operations on one node."""

    def __init__(self, kind, count, virtual_time):
        self.count = count
        self.costs = {}
        self.late = []
        self.checkpoint_bytes = 0
        self.log_bytes = 0
        self.bytes_before_deletion = 0
        self.bytes_after_deletion = 0
        self._time = virtual_time
        self._api = Api(self._send, virtual_time.jump)
        self._state = kind(self._api, count)
        self._client = None

    async def _send(self, method, target, body, headers=None):
        await trio.lowlevel.checkpoint()  # as over a socket, each request has a turn of its own
        while self._client.node.broker.state.kv.overlay_bytes > MAX_UNFLUSHED_BYTES:
            await trio.sleep(0.05)  # requests take no virtual time, so the flusher's timer would never fire
        return (await self._client.call(method, target, body, headers=headers, ok=200)).body

    async def run(self, directory):
        settings = SETTINGS | self._state.settings | {"storage__data_dir": directory}
        async with running(**settings) as self._client:
            await self._fill()
            await self._measure_with_memory("checkpoint", self._api.checkpoint)
            self.checkpoint_bytes = checkpoint_bytes(directory)
            self.log_bytes = sum(info.size_bytes for info in self._client.node.broker.store.segments())
            await self._measure_with_memory("backup", self._backup)

        if self._state.delete_all is not None:
            await self._measure_deletion(shutil.copytree(directory, directory.with_suffix(".copy")))

        async with AsyncExitStack() as stack:
            with counting(self._time) as self.costs["start"], tracking_memory(self.costs["start"]):
                self._client = await stack.enter_async_context(running(**settings))
            self.costs["start"].turn = 0  # nobody waits for a node that has not started
            for name, growing in self._state.operations().items():
                await self._measure(name, getattr(self._state, name))
                if "bytes_read" in growing:
                    await trio.sleep(5)  # the node verifies new files, which must not be charged to the next operation

    async def _measure_deletion(self, directory):
        settings = SETTINGS | self._state.settings | {"storage__data_dir": directory, "kv__history_memory_bytes": 0}
        with tracing_allocations() as held_bytes:
            async with running(**settings) as self._client:
                await self._state.use()
                with without_garbage_collection():
                    self.bytes_before_deletion = held_bytes()
                    await self._state.delete_all()
                    await trio.sleep(3)
                    self.bytes_after_deletion = held_bytes()
        shutil.rmtree(directory)

    async def _fill(self):
        await self._api.create_topic("other")
        await self._api.post("/broker/topics/other/produce?key=bob", b"x")
        with pytest.MonkeyPatch.context() as patch:
            full_windows.install(patch.setattr)
            await self._state.fill()
        await self._api.erase("other", "bob")  # the start must not repeat this work

    async def _backup(self):
        response = await self._client.ask("GET", "/admin/backup")
        assert response.status == 200
        await response.stream(lambda _piece: trio.lowlevel.checkpoint())

    async def _measure(self, name, operation):
        with counting(self._time) as self.costs[name]:
            try:
                await operation()
            except FellBehind as error:
                self.late.append(f"{name} of {self.count:,} falls behind: {error}")

    async def _measure_with_memory(self, name, operation):
        with counting(self._time) as self.costs[name], tracking_memory(self.costs[name]):
            await operation()


def breaches(kind, small, large):
    """Yield a description of each breach of the rules."""
    yield from small.late + large.late
    used_bytes = large.bytes_before_deletion - small.bytes_before_deletion
    kept_bytes = large.bytes_after_deletion - small.bytes_after_deletion
    print(f"{kind.__name__}.delete_all: memory {used_bytes} -> {kept_bytes}")
    if kept_bytes > MAX_KEPT_SHARE * used_bytes + SLACK_KEPT_BYTES:
        yield f"deleting the state leaves {kept_bytes:,} of its {used_bytes:,} bytes in memory"

    growing = kind.operations()
    slack = {"loop_lines": kind.timer_lines, "thread_lines": 10_000, "bytes_read": 300_000}
    allowed_memory = 2 * large.checkpoint_bytes + kind.decoded_bytes * large.count + SLACK_MEMORY
    for name, before in small.costs.items():
        after = large.costs[name]
        print(f"{kind.__name__}.{name}: {before} -> {after}")

        if after.memory > before.memory + allowed_memory:
            yield f"{name} takes {after.memory:,} bytes of memory, with a checkpoint of {large.checkpoint_bytes:,}"

        turn_grows = after.turn > max(TOLERANCE * before.turn, kind.batch_lines)
        lines_per_item = (after.turn - before.turn) / (large.count - small.count)
        full_turn = after.turn + lines_per_item * (kind.in_soak - large.count)
        if turn_grows and full_turn > MAX_TURN:
            yield f"{name} has a turn that grows from {before.turn:,} to {after.turn:,} lines, in {after.task}"

        for count in COUNTS:
            few, many = getattr(before, count), getattr(after, count)
            allowed = TOLERANCE * few + slack[count]
            if (name, count) == ("backup", "bytes_read"):
                # The fill's erasure packs one segment. That may be the whole of the small log, but only a part of the large one.
                allowed = max(FACTOR, large.log_bytes / small.log_bytes) * allowed + SLACK_PER_ITEM * large.count
            elif count in growing.get(name, COUNTS):
                allowed = FACTOR * allowed + SLACK_PER_ITEM * large.count
            if many > allowed:
                yield f"{name} grows from {few:,} to {many:,} {count}"


@pytest.fixture
def find_breaches(tmp_path, virtual_time, monkeypatch):
    virtual_time.patience_s = 3600  # no timer may fire because a thread is slow
    monkeypatch.setattr(large_buffers, "allocate", lambda size: memoryview(bytearray(size)))  # tracemalloc sees no mappings

    async def find(kind, count):
        for name, value in kind.constants.items():
            monkeypatch.setattr(name, value)
        small, large = (Trial(kind, size, virtual_time) for size in (count // FACTOR, count))
        await small.run(tmp_path / "small")
        await large.run(tmp_path / "large")
        return "\n".join(breaches(kind, small, large))

    return find


ROWS = [pytest.param(kind, kind.in_ci, id=kind.__name__) for kind in KINDS]
ROWS += [in_soak(kind, kind.in_soak, id=f"{kind.__name__}-full") for kind in KINDS]


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("kind", "count"), ROWS)
async def test_costs_follow_the_work_and_not_the_state(kind, count, find_breaches):
    found = await find_breaches(kind, count)
    assert not found, found


@pytest.mark.slow
async def test_a_loop_that_never_pauses_is_found(find_breaches, monkeypatch):
    monkeypatch.setattr(time_slices, "SLICE_S", 3600)
    monkeypatch.setattr(Groups, "batch_lines", 0)
    monkeypatch.setattr(Groups, "in_soak", 1_000_000)
    assert "list_page has a turn that grows" in await find_breaches(Groups, 1000)
