"""An administrative request takes effect once, whatever happens to its response and to the leader (guarantee API-1).

The nodes run in this process, on virtual time. ``administration.py`` has the requests.
"""

import itertools
import json
import random
import re

import pytest
import trio

from ayder.client.requests import raw_requests
from ayder.http.once import is_administrative
from ayder.http.router import Router
from ayder.http.routes import table
from tests.support.soak import in_soak
from tests.support.three_nodes import change_leader, copies_withheld, three_nodes
from tests.support.waiting import until
from tests.system.lost_responses.administration import CASES, PREPARATION, observe, send, send_all

NOT_ADMINISTRATIVE = {
    r"/broker/topics/\{topic\}/produce.*|/broker/transaction|/kv/.*": "they have idempotency keys of their own",
    r"/broker/queue/.*/(receive|ack|nack|release|extend)|/broker/groups/.*/members/.*": "a lease or a stamp protects later work",
    r"/broker/groups/\{group\}/start": "it never moves a group that has a commit",
    r"/tickets|/schemas/\{name\}/check": "they change nothing that a client has stored",
    r"/hooks/.*|/|/\d+/\{queue\}": "their senders follow other protocols",
    r"/admin/.*|/ha/.*": "they act on nodes",
}
"""The other routes that can write, with the reasons."""
_MAX_ENTRIES = 10
_RECORD_FIELDS = ("key", "value", "headers")
_DIFFER_BETWEEN_RUNS = ("batch_id", "id", "since_ms", "next_at_ms", "sealed_bytes_after", "held_ms", "waiting_for", "warnings")


def test_every_route_that_writes_has_a_case_or_a_reason():
    router = Router(routes := table())
    requests = [case.request for case in CASES.values()]
    covered = {router.match(method, path.encode()).route for method, path, *_ in requests}
    excused = {route for route in routes if re.fullmatch("|".join(NOT_ADMINISTRATIVE), route.template)}
    assert covered == {route for route in routes if not route.read_only} - excused
    assert covered == set(filter(is_administrative, routes))


@pytest.mark.parametrize("route", table(), ids=lambda route: f"{route.method} {route.template}")
def test_the_client_and_the_node_agree_on_which_routes_are_administrative(route):
    path = re.sub(r"\{.*?\}", "name", route.template)
    assert raw_requests.is_administrative(route.method, path, b'{"reset":true}') == is_administrative(route)


class Run:
    """One request in a cluster, with a name that also serves as its idempotency key."""

    def __init__(self, cluster, case, name, rng):
        self.cluster = cluster
        self.case = case
        self.name = name
        self.rng = rng
        self.first = None
        """The response to the first attempt, if there is one yet."""

    async def prepare(self):
        await send_all(self.cluster.leader, self.name, [*PREPARATION, *self.case.setup])

    async def state(self):
        return await observe(self.cluster.leader, self.name)

    async def first_attempt(self):
        self.first = await send(self.cluster.leader, self.name, self.case.request, self.name)

    async def retry(self):
        """Send the request again, to any node."""
        node = self.rng.choice(list(self.cluster.clients.values()))
        return await send(node, self.name, self.case.request, self.name)

    async def kill_leader(self):
        await change_leader(self.cluster, crash=True)
        await self.cluster.settle()
        await until(lambda: all(node.driver.consensus.may_vote for node in self.cluster.nodes))

    async def change_later(self):
        await send_all(self.cluster.leader, self.name, self.case.later)

    async def retry_after_change(self, *, kills_leader):
        """Make the later change, check that it survives a retry, and return the retry's fields."""
        steps = [self.change_later, self.kill_leader] if kills_leader else [self.change_later]
        self.rng.shuffle(steps)
        for step in steps:
            await step()
        changed = await self.state()
        reply = await self.retry()
        assert await self.state() == changed, "the retry undid the later change"
        return reply.json()

    def comparable(self, fields):
        """Return a response as it would be in any run."""
        kept = {name: value for name, value in fields.items() if name not in (*_RECORD_FIELDS, *_DIFFER_BETWEEN_RUNS)}
        return json.loads(json.dumps(kept).replace(self.name, "NAME"))


def as_duplicate(reply):
    assert reply.status == 200, reply.body
    return {name: value for name, value in reply.json().items() if name not in _RECORD_FIELDS} | {"duplicate": True}


async def drop_response(run):
    """To the node, this is the same as a first attempt that arrives after its retry. Returns the usual response."""
    await run.first_attempt()
    assert await run.retry_after_change(kills_leader=True) == as_duplicate(run.first)

    changed = await run.state()
    await send(run.cluster.leader, run.name, run.case.request, "another key for " + run.name)
    assert await run.state() != changed, "the case cannot detect a repetition"
    return run.comparable(as_duplicate(run.first))


async def delay_response(run):
    """The retry arrives while the first attempt is waiting for its commit."""
    leader = run.cluster.leader
    async with trio.open_nursery() as nursery:
        with copies_withheld(*run.cluster.followers):
            nursery.start_soon(run.first_attempt)
            await trio.sleep(run.rng.uniform(0.001, 0.1))
            assert (await send(leader, run.name, run.case.request, run.name)).status == 503
    assert await run.retry_after_change(kills_leader=run.rng.random() < 0.5) == as_duplicate(run.first)


async def interrupt(run, entries, usual):
    """Kill the leader once it has appended this many entries. Returns false if the request has not needed that many."""
    before = await run.state()
    proposals = run.cluster.leader.node.broker.proposals
    take_block = proposals.take_block
    taken = []

    def take_first_blocks():
        block = take_block() if len(taken) < entries else None
        taken.extend([block] if block else [])
        return block

    proposals.take_block = take_first_blocks
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run.first_attempt)
        await until(lambda: run.first or len(taken) == entries)
        if run.first:
            del proposals.take_block
            return False
        await trio.sleep(run.rng.choice([0.05, 1]))  # the followers get the entry, and the leader may or may not respond
        await run.kill_leader()
        nursery.cancel_scope.cancel()

    if await run.state() == before:  # only preparations were committed
        assert (await run.retry()).status == 200
    fields = await run.retry_after_change(kills_leader=False)
    if not (run.case.may_lose_result and fields.get("error") == "result_lost"):
        assert run.comparable(fields) == usual
    return run.first is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *map(in_soak, range(1, 6))])
@pytest.mark.parametrize("title", CASES)
async def test_a_later_change_survives(title, seed, tmp_path):
    rng = random.Random(f"{title} {seed}")
    numbers = itertools.count()
    async with three_nodes(tmp_path) as cluster:

        async def prepared():
            run = Run(cluster, CASES[title], f"run{next(numbers)}x", rng)
            await run.prepare()
            return run

        usual = await drop_response(await prepared())
        await delay_response(await prepared())
        for entries in range(1, _MAX_ENTRIES):
            if not await interrupt(await prepared(), entries, usual):
                return
        pytest.fail("the request never finished")
