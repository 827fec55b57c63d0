"""Seeded runs of real consumers against a real cluster, with lost and late messages, pauses, kills and new leaders.

The checks know nothing of the protocol. They look at what the processes would handle, at their handlers' calls, and at the output
of their transactions.
"""

import itertools
import json
import logging
from collections import Counter

import pytest
import trio

from ayder.client import OutcomeUnknown, Unavailable
from ayder.client.workers.membership import Membership
from tests.client.sharing.simulated import simulated
from tests.support.soak import in_soak
from tests.support.three_nodes import hand_over

pytestmark = pytest.mark.slow

TOPICS = {"t.a": 4, "t.b": 2}
MAX_PROCESSES = 4


class TwoOwners(AssertionError):
    pass


class Run:
    """Processes whose handler copies each record's position to the topic ``out``, in a transaction with its commit."""

    def __init__(self, world, *, handler_times):
        self.world = world
        self.random = world.random
        self.handler_times = handler_times
        self.produced = 0
        self.violation = None
        self.late_share = self.lost_share = self.lost_heartbeats = 0.0
        """The shares of messages that are late, and of responses that are lost."""
        self._names = (f"p{number}" for number in itertools.count())
        self._stopping = set()

    @property
    def running(self):
        return [each for each in self.world.processes if not (each.has_ended or each.is_killed or each in self._stopping)]

    async def prepare(self):
        for topic, partitions in TOPICS.items():
            await self.world.create(topic, partitions)
        await self.world.create("out", 1)
        self.join()

    def _check_owners(self):
        """A process sends a request whenever it gains a partition, so that is when to look."""
        owners = Counter(partition for process in self.world.processes for partition in process.partitions)
        if shared := [partition for partition, count in owners.items() if count > 1]:
            self.violation = TwoOwners(shared)

    def _loses_response(self, exchange):
        return self.random.random() < (self.lost_heartbeats if exchange.method == "PUT" else self.lost_share)

    def _delay(self, _exchange):
        return self.random.uniform(1, 14) if self.random.random() < self.late_share else self.random.uniform(0.001, 0.02)

    # -- steps -------------------------------------------------------------------------------------------------------
    def join(self, *, is_quick=False):
        if len(self.running) == MAX_PROCESSES:
            return
        process = self.world.process(next(self._names))
        process.link.delay = self._delay
        if not is_quick:
            process.link.loses_response = self._loses_response
        process.link.on_request = self._check_owners

        async def copy(record):
            await trio.sleep(1 if is_quick else self.random.choice(self.handler_times))
            async with process.client.transaction() as changes:
                changes.send("out", [record.topic, record.partition, record.offset])
                changes.commit("g", record)

        process.consume("t.*", copy, share=True, handler_timeout=8)

    def stop(self):
        if len(self.running) > 1:
            process = self.random.choice(self.running)
            self._stopping.add(process)
            self.world.nursery.start_soon(process.stop)

    async def replace_newest(self):
        """Offer the others more partitions, and soon withdraw the offer. The newcomer is quick to adopt its own."""
        if len(self.running) > 1:
            await self.running[-1].stop()
        await trio.sleep(self.random.uniform(0.5, 2))
        self.join(is_quick=True)
        await trio.sleep(4)

    def kill(self):
        self.random.choice(self.running).kill()

    def pause(self):
        self.random.choice(self.running).pause(self.random.uniform(1, 15))

    def lose_requests(self):
        self.random.choice(self.running).link.loses_requests_until = trio.current_time() + self.random.uniform(1, 13)

    def lose_responses(self):
        self.random.choice(self.running).link.loses_responses_until = trio.current_time() + self.random.uniform(1, 8)

    async def change_leader(self):
        await hand_over(self.world.cluster)

    async def take_steps(self, count, steps, *, pause_s):
        for _ in range(count):
            for topic, partitions in TOPICS.items():
                await self.world.produce(topic, partitions)
            self.produced += 1
            if not self.running:
                self.join()
            if (waiting := self.random.choice(steps)()) is not None:
                await waiting
            await trio.sleep(self.random.uniform(0, pause_s))
            if self.violation is not None:
                raise self.violation

    # -- checks ------------------------------------------------------------------------------------------------------
    async def check(self):
        """End the faults, wait until everything is handled, and check the result."""
        self.late_share = self.lost_share = self.lost_heartbeats = 0.0
        self.handler_times = [0.01]
        expected = {topic: dict.fromkeys(range(partitions), self.produced) for topic, partitions in TOPICS.items()}
        with trio.fail_after(90):
            while {topic: await self.world.committed(topic) for topic in TOPICS} != expected:
                if not self.running:
                    self.join()
                await trio.sleep(1)
        await trio.sleep(15)  # for the late requests
        if self.violation is not None:
            raise self.violation

        errors = [process.error for process in self.world.processes if process.error]
        assert [error for error in errors if not isinstance(error, Unavailable | OutcomeUnknown)] == []

        page = await self.world.leader.get("/broker/topics/out/records?limit=10000")
        copies = [json.loads(message["value"]) for message in page["messages"]]
        for topic, partitions in TOPICS.items():
            for partition in range(partitions):
                assert [copy[2] for copy in copies if copy[:2] == [topic, partition]] == list(range(self.produced))

        highest = {}
        for call in self.world.calls:
            previous = highest.get((call.topic, call.partition), -1)
            assert call.offset <= previous + 1, call
            highest[call.topic, call.partition] = max(previous, call.offset)


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.CRITICAL, "ayder.client")


@pytest.mark.parametrize("seed", [1, *map(in_soak, range(2, 20))])
async def test_joins_stops_and_new_leaders_repeat_nothing(seed):
    async with simulated(nodes=3, seed=seed) as world:
        run = Run(world, handler_times=[0.01, 0.1, 0.5])
        await run.prepare()
        await run.take_steps(20, [run.join, run.join, run.stop, run.stop, run.change_leader], pause_s=6)
        await run.check()
        assert len({call.process for call in world.calls}) > 1
        assert [call for call, count in Counter(call[1:] for call in world.calls).items() if count > 1] == []


@pytest.mark.parametrize("seed", [1, 2, *map(in_soak, range(3, 60))])
async def test_faults_give_no_partition_two_owners_and_no_record_two_copies(seed):
    async with simulated(nodes=3, seed=seed) as world:
        run = Run(world, handler_times=[0.01] * 20 + [0.3] * 10 + [3, 12])
        run.late_share = run.random.choice([0, 0.02, 0.1])
        run.lost_share = run.lost_heartbeats = run.random.choice([0, 0.05])
        await run.prepare()
        faults = [run.kill, run.pause, run.lose_requests, run.lose_responses, run.change_leader]
        await run.take_steps(30, [run.join, run.join, run.join, run.stop, *faults], pause_s=6)
        await run.check()


async def lose_responses_during_handovers(seed):
    """Slow handlers postpone each adoption, so that the offer often changes meanwhile."""
    async with simulated(seed=seed) as world:
        run = Run(world, handler_times=[3, 5])
        run.lost_heartbeats = 0.3
        await run.prepare()
        await run.take_steps(20, [run.replace_newest], pause_s=6)
        await run.check()


@pytest.mark.parametrize("seed", [1, *map(in_soak, range(2, 30))])
async def test_lost_responses_during_handovers_give_no_partition_two_owners(seed):
    await lose_responses_during_handovers(seed)


async def test_it_finds_two_owners_if_an_offer_is_adopted_after_an_unanswered_heartbeat(monkeypatch):
    monkeypatch.setattr(Membership, "may_adopt", property(lambda membership: not membership.has_expired))
    with pytest.RaisesGroup(TwoOwners, flatten_subgroups=True, allow_unwrapped=True):
        for seed in range(30):
            await lose_responses_during_handovers(seed)
