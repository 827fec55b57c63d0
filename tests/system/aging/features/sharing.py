"""Consumers that share a group's partitions, driven request by request, and a model of their owners and of the group's offsets.

A consumer reads in one step and commits in a later one, so anything can happen in between. The nodes' boot clock stands still
within a step, so a lease ends only when the application lets time pass.
"""

from dataclasses import dataclass, field

from tests.system.aging.application import Feature

TOPIC = "parcels"
GROUP = "packing"
PATH = f"/broker/groups/{GROUP}"
MAX_CONSUMERS = 4
MAX_PARTITIONS = 7


@dataclass(eq=False)
class Consumer:
    name: str
    sequence: str = ""
    assignment: str = "none"
    member: str = ""
    partitions: set = field(default_factory=set)
    lease_end_ms: int = 0
    waits_for: str = ""
    handled: dict = field(default_factory=dict)
    """For each partition, the offset after the records that it has handled but not committed."""
    void: set = field(default_factory=set)
    """The partitions that were reset after it got them."""
    may_be_void: set = field(default_factory=set)
    """The partitions that had no commit when the group was deleted. The leader voids them if it knows their owner."""
    may_undo_reset: bool = False
    """Whether the leader has changed since such a reset. Guarantee G-11 has an exception for that."""


class Sharing(Feature):
    async def start(self):
        self.ends = [0, 0, 0]
        self.committed = {}
        """The next offset in each partition that has a commit."""
        self.consumers = []
        self.former_claims = []
        """The ``member`` value and a partition of assignments that have ended."""
        self.lapsed_claims = []
        """Those of members that have lost their lease, and so may commit until the partition is reset."""
        self.boot_id = self.app.clocks.boot_id
        self.app.groups.add(GROUP)
        await self.api("POST", "/broker/topics", {"name": TOPIC, "partitions": len(self.ends)})
        await self.api("POST", "/broker/retention", {"topic": TOPIC, "max_bytes": 0, "ttl_ms": 0})

    def steps(self):
        return {
            self.produce: 2, self.join: 2, self.work: 6, self.stop_one: 0.7, self.kill_one: 0.4, self.commit_late: 1.5,
            self.seek: 1, self.remove_group: 0.4, self.add_partition: 0.3, self.settle: 1.5, self.check: 1,
        }  # fmt: skip

    def leader_changed(self):
        for consumer in self.consumers:
            consumer.may_undo_reset = bool(consumer.void)

    async def cluster_replaced(self):
        """The restored cluster knows no leases, and need not accept the assignments of another."""
        for consumer in self.running():
            self.forget(consumer)
        self.lapsed_claims.clear()

    def running(self):
        """Return the consumers that still have a lease. A reboot ends the others too."""
        clocks = self.app.clocks
        for consumer in list(self.consumers):
            if clocks.boot_id != self.boot_id or clocks.boot_ms >= consumer.lease_end_ms:
                self.lapse(consumer)
        self.boot_id = clocks.boot_id
        return list(self.consumers)

    def forget(self, consumer):
        self.consumers.remove(consumer)
        self.end_claims(consumer)

    def lapse(self, consumer):
        self.consumers.remove(consumer)
        self.lapsed_claims = [*self.lapsed_claims[-20:], *[(consumer.member, each) for each in sorted(consumer.partitions)]]

    def end_claims(self, consumer):
        claims = [(consumer.member, partition) for partition in sorted(consumer.partitions)]
        self.former_claims = [*self.former_claims[-20:], *claims]

    # -- a consumer's requests ---------------------------------------------------------------------------------------
    async def heartbeat(self, consumer):
        body = {"topics": TOPIC, "sequence": consumer.sequence, "holds": consumer.assignment}
        offer = await self.api("PUT", f"{PATH}/members/{consumer.name}", body)
        consumer.sequence = offer["sequence"]
        consumer.lease_end_ms = self.app.clocks.boot_ms + offer["lease_ms"]
        consumer.waits_for = offer.get("waiting", {}).get("reason", "")
        return offer

    async def follow_offers(self, consumer):
        """Send heartbeats until the consumer holds what it is offered."""
        while True:
            offer = await self.heartbeat(consumer)
            if offer["assignment"] == consumer.assignment:
                if offer["next_ms"]:
                    assert consumer.may_undo_reset or not consumer.void, f"{consumer} keeps its position after a reset"
                    consumer.void.clear()
                    consumer.may_be_void.clear()
                    return
            elif consumer.handled:
                await self.commit(consumer)
            else:
                self.adopt(consumer, offer)

    def adopt(self, consumer, offer):
        partitions = set(offer["partitions"].get(TOPIC, ()))
        self.note("  ", consumer.name, "gets", sorted(partitions))
        for other in self.consumers:
            assert other is consumer or not other.partitions & partitions, f"{consumer.name} got a partition of {other}"
        self.end_claims(consumer)
        consumer.assignment = offer["assignment"]
        consumer.member = offer["member"]
        consumer.partitions = partitions
        consumer.void &= partitions

    async def handle(self, consumer, limit):
        """Read from the group's offsets, and check that the records are the next ones of the consumer's own partitions."""
        page = await self.api("GET", "/broker/records", topics=TOPIC, group=GROUP, assignment=consumer.assignment, limit=limit)
        positions = {partition: self.committed.get(partition, 0) for partition in consumer.partitions}
        assert page["count"] == min(limit, sum(self.ends[partition] - offset for partition, offset in positions.items()))
        for message in page["messages"]:
            partition = message["partition"]
            assert message["value"] == f"{partition}:{positions[partition]}"
            positions[partition] += 1
            consumer.handled[partition] = positions[partition]

    async def commit(self, consumer):
        for partition, next_offset in sorted(consumer.handled.items()):
            while (is_accepted := await self.try_commit(consumer.member, partition, next_offset)) is None:
                await self.heartbeat(consumer)
            if partition not in consumer.void:
                assert is_accepted or partition in consumer.may_be_void, f"the commit of {consumer} was refused"
            elif not consumer.may_undo_reset:
                assert not is_accepted, f"{consumer} has undone a reset"
            if is_accepted:
                self.committed[partition] = next_offset
        consumer.handled.clear()

    async def try_commit(self, member, partition, next_offset):
        """Commit, alone or in a transaction. Return whether that took effect, or ``None`` if the leader needs a heartbeat."""
        await self.app.nodes.settle()
        commit = {"topic": TOPIC, "group": GROUP, "partition": partition, "offset": next_offset - 1, "member": member}
        if self.random.random() < 0.5:
            response = await self.app.request("POST", "/broker/commit", commit)
        else:
            response = await self.app.request("POST", "/broker/transaction", {"operations": [{"commit": commit}]})
        fields = response.json()
        self.note("  ", member, "commits", partition, next_offset, fields)
        if response.status == 200:
            return not fields.get("ignored")
        assert fields["error"] in ("lease_lost", "member_unknown")
        return False if fields["error"] == "lease_lost" else None

    # -- steps -------------------------------------------------------------------------------------------------------
    async def produce(self):
        for partition in self.random.sample(range(len(self.ends)), 2):
            offsets = range(self.ends[partition], self.ends[partition] + self.random.choice([1, 4, 20]))
            await self.client.topic(TOPIC).send_batch([f"{partition}:{offset}" for offset in offsets], partition=partition)
            self.ends[partition] = offsets.stop

    async def join(self):
        if len(self.running()) < MAX_CONSUMERS:
            self.consumers.append(Consumer(f"packer-{next(self.app.numbers)}"))
            await self.follow_offers(self.consumers[-1])

    async def work(self):
        if not self.running():
            await self.join()
        for consumer in self.random.sample(self.consumers, self.random.randint(1, len(self.consumers))):
            await self.commit(consumer)
            await self.follow_offers(consumer)
            await self.handle(consumer, self.random.choice([1, 3]))

    async def stop_one(self):
        if not self.running():
            await self.join()
        consumer = self.random.choice(self.consumers)
        await self.commit(consumer)
        await self.api("DELETE", f"{PATH}/members/{consumer.name}")
        self.forget(consumer)

    async def kill_one(self):
        """Its partitions must stay unread until its lease has ended, and its uncommitted records must then come again."""
        if self.running():
            consumer = self.random.choice(self.consumers)
            self.lapse(consumer)
            for other in self.consumers:
                await self.follow_offers(other)
                assert not other.partitions & consumer.partitions
            await self.app.pass_time(1)

    async def commit_late(self):
        """Deliver a former owner's commit in each partition that has been assigned again, and has records to skip."""
        owned = {partition for consumer in self.running() for partition in consumer.partitions}
        for member, partition in self.former_claims:
            if partition in owned and self.committed.get(partition, 0) < self.ends[partition]:
                assert not await self.try_commit(member, partition, self.ends[partition]), "a former owner has committed"
        await self.check()

    async def seek(self):
        partition = self.random.randrange(len(self.ends))
        to = self.random.choice(["earliest", "latest"])
        await self.api("POST", f"{PATH}/reset", {"topic": TOPIC, "partition": partition, "to": to})
        self.committed[partition] = self.ends[partition] if to == "latest" else 0
        if self.ends[partition]:  # in an empty partition, no consumer has a position to lose
            self.note_reset({partition})

    async def remove_group(self):
        await self.api("DELETE", PATH, force=1)
        self.note_reset(set(self.committed))
        for consumer in self.consumers:
            consumer.may_be_void |= consumer.partitions - self.committed.keys()
        self.committed.clear()

    def note_reset(self, partitions):
        for consumer in self.running():
            consumer.may_undo_reset &= bool(consumer.void)
            consumer.void |= consumer.partitions & partitions
        self.former_claims += [claim for claim in self.lapsed_claims if claim[1] in partitions]
        self.lapsed_claims = [claim for claim in self.lapsed_claims if claim[1] not in partitions]

    async def add_partition(self):
        if len(self.ends) < MAX_PARTITIONS:
            self.ends.append(0)
            await self.api("PUT", f"/broker/topics/{TOPIC}", {"partitions": len(self.ends)})

    async def settle(self):
        """Check that the consumers divide all partitions evenly, and handle everything."""
        await self.rebalance()
        if any(consumer.waits_for in ("new_leader", "owner") for consumer in self.consumers):
            await self.app.pass_time(1)  # ends the leases of an earlier leader, and of consumers that are gone
            await self.rebalance()
        counts = [len(consumer.partitions) for consumer in self.consumers]
        assert sum(counts) == len(self.ends)
        assert max(counts) - min(counts) <= 1
        described = (await self.api("GET", PATH))["members"]
        owners = {one["member"]: set(one["partitions"].get(TOPIC, ())) for one in described}
        assert owners == {consumer.name: consumer.partitions for consumer in self.consumers}

        for consumer in self.consumers:
            await self.handle(consumer, 10_000)
            await self.commit(consumer)
        assert [self.committed.get(partition, 0) for partition in range(len(self.ends))] == self.ends
        await self.produce()

    async def rebalance(self):
        while len(self.running()) < 2:
            await self.join()
        for consumer in self.consumers * 3:  # to be admitted by a new leader, to release, and to gain
            await self.commit(consumer)
            await self.follow_offers(consumer)

    async def check(self):
        page = await self.api("GET", f"/broker/topics/{TOPIC}/records", group=GROUP, limit=10_000)
        unread = [
            f"{partition}:{offset}"
            for partition, end in enumerate(self.ends)
            for offset in range(self.committed.get(partition, 0), end)
        ]
        assert sorted(message["value"] for message in page["messages"]) == sorted(unread)
