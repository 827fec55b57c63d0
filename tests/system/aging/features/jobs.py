"""One topic with three queues, two groups, dead letters, transactions and a continuous query, used through the client."""

import contextlib
import json
from collections import Counter

import pytest
import trio

from ayder.client import Conflict, Invalid, Message, NotFound, Refused
from ayder.client.queues import worker_job
from tests.system.aging.application import HALF_HOUR_MS, HOUR_MS, Feature
from tests.system.aging.features import job_model as model
from tests.system.aging.features.job_model import Entry
from tests.system.aging.log_model import described

TOPIC, DEAD = "jobs", "jobs.dead"
PATH = f"/broker/topics/{TOPIC}"
QUEUES = {"unordered": "none", "by-key": "key", "by-partition": "partition"}
KEYS = ("ann", "bob", "cy", "dee", "")
DELAY_S = 1800
"""Duration of every lease and delay: shorter than one step of log time, and too long for the client to renew a lease."""
SWEEP_S = 15
"""Time within which a queue that no worker polls must dead-letter a record whose last lease has expired."""


class HandlerError(Exception):
    pass


class Jobs(Feature):
    async def start(self):
        self.numbers, self.connect, self.wait_for = self.app.numbers, self.app.connect, self.app.wait_for
        self.dead_letters = {group: [] for group in QUEUES}
        """Each queue's dead letters that have not been redriven. They outlive the topic."""
        self.dead_cursor = self.erasure = None
        self.erasures = 0
        self.seen_dead_letters = set()
        self.results = []
        """The values that transactions have written to the topic ``results``."""
        self.app.groups.update(QUEUES, ["cursor-reader", "group-reader"])
        await self.client.topic("results").create(1)
        await self.create()

    def steps(self):
        return {
            self.produce: 10, self.work: 12, self.crash_a_worker: 3, self.redrive: 4, self.read_with_cursor: 3,
            self.read_as_group: 2, self.add_partitions: 1.5, self.erase: 1, self.delete_before: 1, self.expire_records: 0.5,
            self.limit_size: 0.5, self.check_query: 0.5, self.recreate: 0.7, self.drain: 0.5, self.manage_a_queue: 0.5,
            self.run_handlers: 3, self.follow_a_slow_worker: 0.5,
        }  # fmt: skip

    async def interrupt(self, *more):
        """Sometimes let another feature act between two requests of a consumer."""
        if self.random.random() < 0.15:
            step = self.random.choice([self.produce, self.produce, self.add_partitions, self.redrive, self.erase, *more])
            self.note("  meanwhile:", step.__name__)
            await step()

    async def drain(self):
        for queue in self.queues:
            await self.app.pass_time(1)
            await self.work(queue, is_reliable=True)
            path = f"/broker/queue/{TOPIC}/{queue.group}"
            await self.wait_for(path, lambda info: info["ready"] == info["in_flight"] == info["delayed"] == 0)

    async def check(self):
        await self.check_query()
        assert described(await self.api("GET", PATH)) == self.topic.described()
        stored = [record async for record in self.client.topic(TOPIC).read()]
        assert len(stored) == len(self.topic.entries)
        for record in stored:
            entry = self.topic.at(record.partition, record.offset)
            assert record.value == b"" if entry.is_erased else record.json() == entry.value
        assert [record.text async for record in self.client.topic("results").read()] == self.results

    # -- the topic ---------------------------------------------------------------------------------------------------
    async def create(self):
        self.topic = model.Topic([0] * self.random.randint(1, 3))
        self.queues = [model.Queue(group, order, self.topic) for group, order in QUEUES.items()]
        self.tail_cursor = self.reader_cursor = None
        self.positions = {"cursor-reader": {}, "group-reader": {}}
        self.table = f"counts-{next(self.numbers)}"
        self.note("  partitions:", len(self.topic.ends))
        await self.client.topic(TOPIC).create(len(self.topic.ends))
        for group, order in QUEUES.items():
            queue = self.client.queue(TOPIC, group)
            await queue.configure(order=order, max_attempts=model.MAX_ATTEMPTS, dead_letter=DEAD, backoff=[])
        query = {"source": {"topic": TOPIC}, "aggregate": {"group_by": ["user"]}, "into": {"kv": self.table}}
        await self.api("PUT", "/streams/counts", {**query, "person": ["user"]})

    async def recreate(self):
        await self.collect_dead_letters()
        await self.api("DELETE", "/streams/counts")
        await self.client.topic(TOPIC).delete()
        stale = self.reader_cursor
        await self.create()
        await self.produce()
        if stale:
            with pytest.raises(Invalid):
                await self.api("GET", f"{PATH}/records", cursor=stale)

    async def add_partitions(self):
        if len(self.topic.ends) < 7:
            self.topic.ends += [0] * self.random.randint(1, 2)
            await self.api("PUT", PATH, {"partitions": len(self.topic.ends)})

    async def produce(self):
        entries = [Entry(next(self.numbers), self.random.choice(KEYS)) for _ in range(self.random.randint(1, 5))]
        options = []
        for entry in entries:
            delay = DELAY_S if self.random.random() < 0.1 else None
            entry.due_at = self.now + 1000 * (delay or 0)
            place = {"key": entry.key} if entry.key else {"partition": self.random.randrange(len(self.topic.ends))}
            options.append({**place, "timestamp_ms": entry.timestamp_ms, "delay": delay})
        topic, pairs = self.client.topic(TOPIC), list(zip(entries, options, strict=True))
        if self.random.random() < 0.5:
            await topic.send_batch([Message(entry.value, **given) for entry, given in pairs])
        else:
            async with topic.producer() as producer:
                for entry, given in pairs:
                    await producer.send(entry.value, **given)
        await self.expect_appended(entries)

    async def expect_appended(self, entries):
        """Assert that exactly these records were appended, in order for each key, and add them to the model."""
        page = await self.api("GET", f"{PATH}/records", cursor=self.tail_cursor, limit=10_000)
        self.tail_cursor = page["next_cursor"]
        by_number = {entry.number: entry for entry in entries}
        found = [by_number.get(json.loads(message["value"])["number"]) for message in page["messages"]]
        assert Counter(found) == Counter(entries), f"expected {entries}, found {page['messages']}"
        for entry, message in zip(found, page["messages"], strict=True):
            assert (message["key"], message["timestamp_ms"]) == (entry.key, entry.timestamp_ms), message
            self.topic.append(entry, message["partition"], message["offset"], self.now)
            self.note("   ", entry)
        for key, partition in {(entry.key, entry.partition) for entry in entries if entry.key}:
            offsets = [entry.offset for entry in entries if (entry.key, entry.partition) == (key, partition)]
            assert offsets == sorted(offsets), f"the records of {key} were reordered"

    async def erase(self):
        key = self.random.choice(KEYS[:-1])
        self.note("  key:", key)
        await self.collect_dead_letters()
        self.erasure = await self.client.erase(key, topics=TOPIC)
        self.erasures += 1
        await self.app.erasure_began()
        for entry in self.topic.entries:
            entry.is_erased |= entry.key == key
        for letters in self.dead_letters.values():
            letters[:] = [one for one in letters if one.key != key]
        del self.topic.counts[key]

    async def finish_erasure(self):
        if self.erasure:
            await self.app.wait_until_erased(self.erasure.id)
            self.erasure = None

    async def delete_before(self):
        partition = self.random.randrange(len(self.topic.ends))
        offset = self.random.randint(0, self.topic.ends[partition])
        self.note("  partition", partition, "offset", offset)
        await self.before_retention()
        await self.api("POST", "/broker/delete-before", {"topic": TOPIC, "partition": partition, "before_offset": offset})
        self.topic.entries = [one for one in self.topic.entries if one.partition != partition or one.offset >= offset]

    async def expire_records(self):
        ttl_ms = self.random.randrange(3) * HOUR_MS + HALF_HOUR_MS
        await self.before_retention()
        await self.api("POST", "/broker/retention", {"topic": TOPIC, "ttl_ms": ttl_ms})
        self.topic.entries = [one for one in self.topic.entries if one.stored_at > self.now - ttl_ms]
        await self.wait_for(PATH, lambda info: [one["log_start_offset"] for one in info["partitions"]] == self.topic.starts())
        await self.api("POST", "/broker/retention", {"topic": TOPIC, "ttl_ms": 0})

    async def limit_size(self):
        max_bytes = self.random.choice([30, 100, 300])
        await self.before_retention()
        await self.api("POST", "/broker/retention", {"topic": TOPIC, "max_bytes": max_bytes})
        self.topic.keep_newest(max_bytes)
        await self.wait_for(PATH, lambda info: described(info) == self.topic.described())
        await self.api("POST", "/broker/retention", {"topic": TOPIC, "max_bytes": 0})

    async def before_retention(self):
        await self.collect_dead_letters()
        await self.check_query()  # a continuous query fails if retention overtakes it

    async def cluster_replaced(self):
        self.dead_cursor = self.reader_cursor = None
        self.tail_cursor = (await self.api("GET", f"{PATH}/records?from=latest"))["next_cursor"]

    async def time_passed(self):
        for queue in self.queues:
            queue.expire_leases(self.now)

    async def check_query(self):
        status = await self.wait_for("/streams/counts", lambda status: status["state"] == "failed" or not status["lag"])
        assert status["state"] != "failed", status
        await self.finish_erasure()  # a query drops erased keys in the background
        rows = [entry.json() async for entry in self.client.kv(self.table).items()]
        counts = {row["group"]["user"]: row["count"] for row in rows}
        assert counts == self.topic.counts, f"the query counted {counts}, not {self.topic.counts}: {status}"

    # -- queues ------------------------------------------------------------------------------------------------------
    async def work(self, queue=None, *, is_reliable=False):
        """Run a worker until no record is due. Unless it is reliable, it may fail jobs and exit early."""
        queue = queue or self.random.choice(self.queues)
        is_drained = await self.run_worker(queue, is_reliable)
        await self.assert_no_owners(queue)
        if is_drained:
            await self.read_dead_letters()
            queue.assert_nothing_due(self.now)
            queue.assert_counted((await self.api("GET", f"/broker/queue/{TOPIC}/{queue.group}", states=1))["states"])

    async def run_handlers(self):
        """Process jobs with ``run``, failing some, and close the client after a few of them."""
        queue, left, problems = self.random.choice(self.queues), self.random.randint(1, 6), []

        def is_last(job):
            """Update the model. The worker would only log a failed assertion, so it is kept for later."""
            nonlocal left
            try:
                entry = self.topic.at(job.record.partition, job.record.offset)
                self.note(" ", queue.group, entry, "attempt", job.attempt)
                assert not entry.is_erased and job.json() == entry.value
                queue.deliver(entry, job.attempt, self.now)
            except AssertionError as problem:
                problems.append(problem)
                return True
            if self.random.random() < 0.3:
                queue.fail(entry, self.now)
                job.retry(after=0)
            else:
                queue.finished.add(entry)
            left -= 1
            return not left

        async def handle(job):
            if is_last(job):
                await client.close()

        options = {"follow": False, "batch": self.random.choice([1, 3]), "lease": DELAY_S, "grace": DELAY_S, "signals": False}
        async with self.connect() as client:
            blocking = getattr(client, "wrapped", None)
            handler = (lambda job: is_last(job) and blocking.close()) if blocking else handle
            await client.queue(TOPIC, queue.group).run(handler, **options)
        assert not problems, problems
        assert left >= 0
        await self.assert_no_owners(queue)

    async def assert_no_owners(self, queue):
        if queue.order == "partition":
            info = await self.client.queue(TOPIC, queue.group).info()
            assert not info["in_flight"] and not any(info["workers"]), f"a worker exited without releasing everything: {info}"

    async def run_worker(self, queue, is_reliable):
        batch = self.random.choice([1, 3, 10])
        outcomes = (
            {"ack": 1}
            if is_reliable
            else {"ack": 4, "transaction": 2, "retry": 5, "later": 1, "postpone": 1, "raise": 1, "break": 1}
        )
        erased = {one for one in self.topic.entries if one.is_erased}  # the others may be erased after they were received
        async with self.connect() as client, contextlib.AsyncExitStack() as stack:
            source = client.queue(TOPIC, queue.group)
            if self.random.random() < 0.5:
                source = await stack.enter_async_context(source.worker())
            self.note(" ", queue.group, type(source).__name__, "batch", batch)
            async for job in source.jobs(follow=False, batch=batch, lease=DELAY_S):
                entry = self.topic.at(job.record.partition, job.record.offset)
                (outcome,) = self.random.choices(list(outcomes), list(outcomes.values()))
                self.note("   ", outcome, entry, "attempt", job.attempt)
                worker_job(job).mark_entered()  # or a failed assertion would also cause a warning in the next test
                assert entry not in erased and job.record.value, f"{queue.group} received the erased {entry}"
                assert job.json() == entry.value
                queue.deliver(entry, job.attempt, self.now)
                with contextlib.suppress(HandlerError):
                    async with job:
                        await self.handle(client, job, queue, entry, outcome, is_reliable)
                assert not job.lost, f"{queue.group} lost the lease on {entry}"
                if outcome in ("raise", "break"):
                    return False
        return True

    async def handle(self, client, job, queue, entry, outcome, is_reliable):
        if not is_reliable:
            await self.interrupt(self.app.restart)
        if outcome in ("retry", "later", "raise"):
            delay_s = DELAY_S if outcome == "later" else 0
            queue.fail(entry, self.now + 1000 * delay_s)
            if outcome == "raise":
                raise HandlerError
            job.retry(after=delay_s)
            return
        if outcome == "postpone":
            queue.attempts[entry] -= 1
            queue.hidden_until[entry] = self.now + 1000 * DELAY_S
            job.release(after=DELAY_S)
            return
        if outcome == "transaction":
            result = f"{queue.group} {entry.number}"
            with pytest.raises(Conflict):
                await self.ack_with_result(client, job, "never stored", cas=1 << 40)
            await self.ack_with_result(client, job, result, cas=None)
            self.results.append(result)
        queue.finished.add(entry)

    async def ack_with_result(self, client, job, result, cas):
        async with client.transaction() as changes:
            changes.ack(job)
            changes.send("results", result)
            changes.put("app", "last", result, cas=cas)

    async def crash_a_worker(self):
        """Receive records, then either disappear or fail them in a transaction, which the client has no method for."""
        queue = self.random.choice(self.queues)
        path, limit = f"/broker/queue/{TOPIC}/{queue.group}", 1 if queue.order == "partition" else self.random.randint(1, 3)
        page = await self.api("POST", f"{path}/receive", limit=limit, lease_ms=1000 * DELAY_S, worker="crashing")
        entries = [self.topic.at(message["partition"], message["offset"]) for message in page["messages"]]
        self.note(" ", queue.group, entries)
        for entry, message in zip(entries, page["messages"], strict=True):
            assert not entry.is_erased, f"{queue.group} received the erased {entry}"
            queue.deliver(entry, message["attempt"], self.now)
            queue.hidden_until[entry] = self.now + 1000 * DELAY_S
        await self.interrupt(self.erase, self.erase)
        if entries and self.random.random() < 0.5:
            self.note("  nacks in a transaction")
            nack = {"topic": TOPIC, "group": queue.group, "receipts": [message["receipt"] for message in page["messages"]]}
            await self.api("POST", "/broker/transaction", {"operations": [{"nack": nack}]})
            await self.api("POST", f"{path}/release", {"worker": "crashing"})
            await self.assert_no_owners(queue)
            for entry in entries:
                queue.fail(entry, self.now)
        elif queue.order == "partition":  # take over now: after a restart, the dead worker would count as active again
            await self.app.pass_time(1)
            await self.work(queue)

    async def manage_a_queue(self):
        """Change the settings of a new queue, extend and fail a lease, purge the queue and delete it."""
        path = f"/broker/queue/{TOPIC}/temporary"
        await self.api("PUT", path, {})
        assert (await self.api("PATCH", path, {"backoff_ms": [5]}))["backoff_ms"] == [5]
        listed = (await self.api("GET", "/broker/queues", topic=TOPIC))["queues"]
        assert {queue["group"] for queue in listed} == {*QUEUES, "temporary"}
        await self.expect_sent(Entry(next(self.numbers), ""))
        receipts = [one["receipt"] for one in (await self.api("POST", f"{path}/receive", limit=1))["messages"]]
        assert not (await self.api("POST", f"{path}/extend", {"receipts": receipts, "lease_ms": HOUR_MS}))["refused"]
        assert (await self.api("POST", f"{path}/nack", {"receipts": receipts, "delay_ms": HOUR_MS}))["nacked"] == 1
        await self.control_jobs(self.client.queue(TOPIC, "temporary"))
        async with self.client.transaction() as changes:
            changes.send("results", "purging")
        self.results.append("purging")
        await self.api("POST", f"{path}/purge")
        assert not (await self.api("POST", f"{path}/receive"))["messages"]
        assert (await self.api("DELETE", "/broker/groups/temporary"))["queues"] == 1

    async def follow_a_slow_worker(self):
        """Retries and new jobs take turns, last attempts are acknowledged late, and the queue is deleted."""
        topic, queue = self.client.topic("slow"), self.client.queue("slow", "slow")

        async def receive(limit):
            page = await self.api("POST", f"{queue.path}/receive", limit=limit, lease_ms=3 * HALF_HOUR_MS, worker="snail")
            return page["messages"]

        async def settle(action, messages):
            return await self.api("POST", f"{queue.path}/{action}", {"receipts": [one["receipt"] for one in messages]})

        await topic.create(1)
        await queue.configure(max_attempts=2, dead_letter="slow.dead", backoff=[])
        await topic.send_batch(["job"] * 7)
        await settle("nack", await receive(5))
        held = []
        while messages := await receive(10):
            held += messages
        assert [message["offset"] for message in held] == [0, 1, 2, 3, 5, 6, 4]

        worker = "snail"
        if self.random.random() < 0.5:
            await self.app.restart()
            await queue.info()  # waits for the next leader
            worker = None
        await self.app.pass_time(1)
        job = await queue.get_job((0, 0))
        assert (job.worker, round(job.running_for / 3600)) == (worker, 1)

        await self.app.pass_time(1)
        await self.wait_for(queue.path, lambda info: info["dead_letters"] == 5)
        assert (await settle("ack", held))["acked"] == 7
        assert await queue.redrive() == 0
        info = await queue.info()
        assert (info["acked_attempts"], info["failed_attempts"]) == (7, 10 if worker else 5)

        assert await queue.delete()
        assert [message["offset"] for message in await receive(1)] == [0]
        for target in (queue, self.client.group("slow")):
            with pytest.raises(Conflict, match="nothing was deleted"):
                await target.delete()
        assert await queue.delete(force=True)
        for name in ("slow", "slow.dead"):
            await self.client.topic(name).delete()

    async def control_jobs(self, queue):
        """Pause a queue that has one job awaiting a retry, run that job now, dead-letter and discard it, and cancel another."""
        (job,) = [job async for job in queue.list_jobs("retrying")]
        await queue.update(dead_letter="temporary.dead")
        await queue.pause()
        await queue.run_now(job)
        assert (await self.api("POST", f"{queue.path}/receive"))["paused"]
        await queue.resume()
        (message,) = (await self.api("POST", f"{queue.path}/receive", limit=1))["messages"]
        await queue.dead_letter((message["partition"], message["offset"]))
        assert (await queue.get_job((message["partition"], message["offset"]))).state == "dead"
        origin = {"topic": TOPIC, "group": "temporary", "partition": "0", "offset": "0"}
        await self.client.topic("temporary.dead").send("forged", headers={f"ayder-dead-{name}": origin[name] for name in origin})
        assert [job.offset async for job in queue.list_jobs("dead", newest_first=True)] == [message["offset"]]
        assert await queue.discard(all=True) == 1
        await self.expect_sent(entry := Entry(next(self.numbers), ""))
        await queue.cancel(entry)
        assert (await queue.get_job(entry)).state == "finished"

    async def expect_sent(self, entry):
        await self.client.topic(TOPIC).send_batch([Message(entry.value, partition=0, timestamp_ms=entry.timestamp_ms)])
        await self.expect_appended([entry])

    async def collect_dead_letters(self):
        """Also wait for the dead letters that are written in the background, so that none appears during the caller's step."""
        deadline = trio.current_time() + SWEEP_S
        await self.read_dead_letters()
        for queue in self.queues:
            while missing := queue.missing_dead_letters() & queue.abandoned:
                assert trio.current_time() < deadline, f"{queue.group} wrote no dead letter for the abandoned {missing}"
                await trio.sleep(1)
                await self.read_dead_letters()

    async def read_dead_letters(self):
        """Read the new dead letters. Each must be the only one of a record that has failed its last attempt."""
        page = await self.api("GET", f"/broker/topics/{DEAD}/records", cursor=self.dead_cursor, limit=10_000)
        self.dead_cursor = page["next_cursor"]
        for message in page["messages"]:
            if (place := (message["partition"], message["offset"])) in self.seen_dead_letters:
                continue
            self.seen_dead_letters.add(place)
            headers = message["headers"]
            (queue,) = [one for one in self.queues if one.group == headers["ayder-dead-group"]]
            entry = self.topic.at(int(headers["ayder-dead-partition"]), int(headers["ayder-dead-offset"]))
            assert entry in queue.exhausted and not entry.is_erased, f"unexpected dead letter for {entry}: {message}"
            assert (json.loads(message["value"]), int(headers["ayder-dead-attempts"])) == (entry.value, model.MAX_ATTEMPTS)
            queue.exhausted.remove(entry)
            self.dead_letters[queue.group].append(entry)

    async def redrive(self):
        await self.collect_dead_letters()
        group = self.random.choice(list(QUEUES))
        letters, self.dead_letters[group] = self.dead_letters[group], []
        assert await self.client.queue(TOPIC, group).redrive() == len(letters), f"{group} has the dead letters {letters}"
        await self.expect_appended([Entry(one.number, one.key, only_for=group) for one in letters])

    # -- consumer groups ---------------------------------------------------------------------------------------------
    def check_read(self, group, places, *, is_complete):
        """Assert that a group read its next records, given as (partition, offset), and return its position after them."""
        positions = self.positions[group]
        unread = self.topic.unread(group, positions)
        assert all(offset >= positions.get(partition, 0) for partition, offset in places), f"{group} read {places} again"
        found = [entry for place in places if not (entry := self.topic.at(*place)).is_erased]
        for partition in range(len(self.topic.ends)):
            read, expected = ([one for one in entries if one.partition == partition] for entries in (found, unread))
            assert read == (expected if is_complete else expected[: len(read)]), f"{group} read {read}, not {expected}"
        return positions | {partition: offset + 1 for partition, offset in places}

    async def read_as_group(self):
        group, topic, limit = self.client.group("group-reader"), self.topic, self.random.choice([2, 5, 1000])
        records = [record async for record in group.read(TOPIC, limit=limit)]
        reached = self.check_read(group.name, [(one.partition, one.offset) for one in records], is_complete=len(records) < limit)
        await self.interrupt(self.recreate, self.delete_before)
        if records and self.topic is not topic:
            with pytest.raises(NotFound):
                await group.commit(*records)
        elif records and self.random.random() < 0.8:
            await group.commit(*records)
            self.positions[group.name] = reached

    async def read_with_cursor(self):
        """Process a page exactly once: a second consumer that read the same page must fail to commit it."""
        group, topic, cursor = "cursor-reader", self.topic, self.reader_cursor
        erasures, last_erasure = self.erasures, (await self.api("GET", PATH)).get("last_erasure", 0)
        page = await self.api("GET", f"{PATH}/records", group=group, cursor=cursor, limit=self.random.choice([2, 5, 1000]))
        places = [(message["partition"], message["offset"]) for message in page["messages"]]
        self.note(" ", places, "truncated:", page["truncated"])
        reached = self.check_read(group, places, is_complete=not places or not page["truncated"])
        if not places:
            return
        await self.interrupt(self.recreate, self.delete_before)
        result = f"{group} {places}"
        commit = {"topic": TOPIC, "group": group, "cursor": page["next_cursor"]} | ({"expected_cursor": cursor} if cursor else {})
        body = {"operations": [{"produce": {"topic": "results", "value": result}}, {"commit": commit}]}
        if self.topic is topic:
            checked = {"operations": [*body["operations"], {"check": {"topic": TOPIC, "last_erasure": last_erasure}}]}
            if self.erasures > erasures:
                with pytest.raises(Refused, match="erased"):
                    await self.api("POST", "/broker/transaction", checked)
            await self.api("POST", "/broker/transaction", checked if self.erasures == erasures else body)
            self.results.append(result)
            self.positions[group], self.reader_cursor = reached, page["next_cursor"]
        if cursor or self.topic is not topic:
            with pytest.raises(Refused):
                await self.api("POST", "/broker/transaction", body)
