"""Seeded runs of real consumers against a real cluster, with lost and late messages, pauses, kills and new leaders.

The checks know nothing of the protocol. They look at what the processes would handle, at their handlers' calls, and at the output
of their transactions. In the runs with retries, some records make the handler raise or hang, and the checks also read the dead
letters.
"""

import itertools
import json
import logging
import math
import random
from collections import Counter

import pytest
import trio

from ayder.broker.sharing.members import Members
from ayder.client import OutcomeUnknown, PermanentError, Unavailable
from ayder.client.workers.membership import Membership
from tests.client.sharing.simulated import simulated
from tests.support.soak import in_soak
from tests.support.three_nodes import hand_over

pytestmark = [pytest.mark.slow, pytest.mark.all_cases]

TOPICS = {"t.a": 4, "t.b": 2}
MAX_PROCESSES = 4
HANDLER_TIMEOUT_S = 8
FATES = {"good": 30, "raises once": 2, "is late once": 2, "raises": 1, "is invalid": 1, "hangs": 1}
"""What a record does to the handler, and how often that is drawn."""
BAD_FATES = ("raises", "is invalid", "hangs")


class TwoOwners(AssertionError):
    pass


class WrongOutput(AssertionError):
    pass


def position_of(record):
    return record.topic, record.partition, record.offset


async def copy(process, records):
    async with process.client.transaction() as changes:
        for record in records:
            changes.send("out", list(position_of(record)))
        changes.commit("g", *records)


class Run:
    """Processes whose handler copies each record's position to the topic ``out``, in a transaction with its commit."""

    settling_s = 90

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
        self.consume(process, is_quick=is_quick)

    def consume(self, process, *, is_quick):
        async def handle(record):
            await trio.sleep(1 if is_quick else self.random.choice(self.handler_times))
            await copy(process, [record])

        process.consume("t.*", handle, handler_timeout=HANDLER_TIMEOUT_S)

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
        with trio.fail_after(self.settling_s):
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
        copies = [tuple(json.loads(message["value"])) for message in page["messages"]]
        dead = await self.check_dead_letters()
        for topic, partitions in TOPICS.items():
            for partition in range(partitions):
                copied = [position[2] for position in copies if position[:2] == (topic, partition)]
                if copied != [offset for offset in range(self.produced) if (topic, partition, offset) not in dead]:
                    raise WrongOutput(topic, partition, copied, dead)

        highest = {}
        for call in self.world.calls:
            previous = highest.get((call.topic, call.partition), -1)
            assert call.offset <= previous + 1, call
            highest[call.topic, call.partition] = max(previous, call.offset)

    async def check_dead_letters(self):
        """Return the positions of the records that have a dead letter instead of a copy."""
        return set()


class RunWithRetries(Run):
    """Each record has a fate, and half of the processes take batches.

    The network can make a good record's calls fail too. It may then become a dead letter, but only after enough failed calls.
    """

    settling_s = 600

    def __init__(self, world, *, max_attempts):
        super().__init__(world, handler_times=[0.01, 0.1])
        self.max_attempts = max_attempts
        self.failed_calls = Counter()
        """By position, the calls with that record alone that have not returned in time."""
        self.bad = set()
        self.dead = set()
        """After ``check``, the positions of the records with a bad fate, and of those with a dead letter."""
        self._salt = self.random.random()
        self._has_misbehaved = set()

    def fate_of(self, position):
        (fate,) = random.Random(f"{self._salt} {position}").choices(list(FATES), list(FATES.values()))
        return fate

    def is_permanent(self, fate):
        """With unlimited attempts, a handler must say that a failure is permanent, or the record is retried for ever."""
        return fate == "is invalid" or (fate == "raises" and self.max_attempts == math.inf)

    def consume(self, process, *, is_quick):
        async def handle_batch(records):
            alone = [position_of(record) for record in records if len(records) == 1]
            self.failed_calls.update(alone)
            deadline = trio.current_time() + HANDLER_TIMEOUT_S
            await trio.sleep(self.random.choice(self.handler_times))
            await self._handle(process, records)
            if trio.current_time() < deadline:
                self.failed_calls.subtract(alone)

        options = {"handler_timeout": HANDLER_TIMEOUT_S}
        options |= {"dead_letter": "dead", "max_attempts": self.max_attempts, "backoff": [0.5, 2]}
        if self.random.random() < 0.5:
            process.consume("t.*", handle_batch, method="consume_batches", size=4, max_wait=0.2, **options)
        else:
            process.consume("t.*", lambda record: handle_batch([record]), **options)

    async def _handle(self, process, records):
        positions = [position_of(record) for record in records]
        bad = [position for position in positions if self.fate_of(position) in BAD_FATES]
        for position in bad or positions:  # a late call must not copy a bad record of its batch
            fate = self.fate_of(position)
            if position in self._has_misbehaved and fate not in BAD_FATES:
                continue
            self._has_misbehaved.add(position)
            if self.is_permanent(fate):
                raise PermanentError(fate)
            if fate in ("raises", "raises once"):
                raise ValueError(fate)
            if fate == "hangs":
                await trio.sleep_forever()
            if fate == "is late once":
                # Like a thread, it cannot be cancelled, and sends its transaction at about the time of the next attempt.
                with trio.CancelScope(shield=True):
                    await trio.sleep(HANDLER_TIMEOUT_S + self.random.uniform(0.1, 3))
                    await copy(process, records)
                    return
        await copy(process, records)

    async def check_dead_letters(self):
        page = await self.world.leader.get("/broker/topics/dead/records?limit=10000")
        origins = [letter["headers"] for letter in page["messages"]]
        dead = [(each["ayder-dead-topic"], int(each["ayder-dead-partition"]), int(each["ayder-dead-offset"])) for each in origins]
        assert len(set(dead)) == len(dead), "a record has two dead letters"
        queues = (await self.world.leader.get("/broker/queues"))["queues"]
        assert sum(queue["dead"] for queue in queues) == len(dead)

        partitions = [(topic, partition) for topic, count in TOPICS.items() for partition in range(count)]
        positions = [(*partition, offset) for partition in partitions for offset in range(self.produced)]
        self.bad = {position for position in positions if self.fate_of(position) in BAD_FATES}
        assert self.bad <= set(dead)
        for position in dead:
            fate = self.fate_of(position)
            needed = 1 if self.is_permanent(fate) else 3
            assert self.failed_calls[position] >= needed, f"{position} ({fate}) had too few attempts"
        self.dead = set(dead)
        return self.dead


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.CRITICAL, "ayder.client")


@pytest.mark.parametrize("seed", [1, *map(in_soak, range(2, 20))])
async def test_joins_stops_and_new_leaders_repeat_nothing(seed):
    async with simulated(nodes=3, seed=seed) as world:
        run = Run(world, handler_times=[0.01, 0.1, 0.5])
        await run.prepare()
        await run.take_steps(20, [run.join, run.join, run.stop, run.stop, run.change_leader], pause_s=6)
        run.join()
        await trio.sleep(20)  # a new leader moves no partition at first, so the first process may still have them all
        await run.take_steps(1, [run.join], pause_s=0)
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


async def fail_among_joins_and_stops(seed):
    async with simulated(seed=seed) as world:
        run = RunWithRetries(world, max_attempts=[3, math.inf][seed % 2])
        await run.prepare()
        await run.take_steps(15, [run.join, run.stop], pause_s=6)
        await run.check()
        assert run.dead == run.bad != set()


@pytest.mark.parametrize("seed", [1, 2, *map(in_soak, range(3, 30))])
async def test_each_bad_record_gets_one_dead_letter_and_no_other_does(seed):
    await fail_among_joins_and_stops(seed)


@pytest.mark.parametrize("seed", [1, *map(in_soak, range(2, 60))])
async def test_faults_give_each_record_one_copy_or_one_dead_letter(seed):
    async with simulated(nodes=3, seed=seed) as world:
        run = RunWithRetries(world, max_attempts=[3, math.inf][seed % 2])
        run.late_share = run.random.choice([0, 0.02, 0.1])
        run.lost_share = run.lost_heartbeats = run.random.choice([0.02, 0.1])
        await run.prepare()
        faults = [run.kill, run.pause, run.lose_requests, run.lose_responses, run.change_leader]
        await run.take_steps(20, [run.join, run.join, run.join, run.stop, *faults], pause_s=6)
        await run.check()


async def test_it_finds_a_second_copy_if_a_late_handler_may_commit(monkeypatch):
    monkeypatch.setattr(Members, "may_commit", lambda *_, **__: True)
    with pytest.RaisesGroup(WrongOutput, flatten_subgroups=True, allow_unwrapped=True):
        for seed in range(30):
            await fail_among_joins_and_stops(seed)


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
