"""An in-memory topic under retention, which loses its records with its leader."""

import trio

from tests.system.aging.application import DAY_MS, HALF_HOUR_MS, MAX_JUMP_HOURS, Feature
from tests.system.aging.log_model import Log, Record, as_read, described

PATH = "/broker/topics/ticks"
LIMITS = {"max_bytes": 3000, "ttl_ms": 2 * DAY_MS + HALF_HOUR_MS}


class Rocket(Feature):
    async def start(self):
        self.leader_changed()
        await self.api("POST", "/broker/topics", {"name": "ticks", "partitions": 2, "storage": "rocket", "retention": LIMITS})

    def steps(self):
        return {self.produce: 4, self.check: 2, self.let_records_expire: 0.3}

    def leader_changed(self):
        self.log = Log.of(2, **LIMITS)

    async def produce(self):
        for _ in range(self.random.randint(1, 20)):
            record = Record("tick", "x" * self.random.randrange(400), self.random.randrange(2))
            key = f"tick-{next(self.app.numbers)}"
            options = {"key": record.key, "partition": record.partition, "idempotency_key": key}
            response = await self.api("POST", f"{PATH}/produce", record.value, **options)
            self.log.append(record, self.now)
            assert response["offset"] == record.offset, response
        self.log.enforce_retention(self.now)

    async def time_passed(self):
        if self.log.enforce_retention(self.now):
            await self.check()

    async def let_records_expire(self):
        await self.produce()
        await self.app.pass_time(MAX_JUMP_HOURS)
        await trio.sleep(2)
        assert not (await self.api("GET", f"{PATH}/records"))["messages"]
        self.app.effects.add("rocket_sweep")

    async def check(self):
        await self.app.wait_for(PATH, lambda topic: described(topic) == self.log.described())
        page = await self.api("GET", f"{PATH}/records", limit=10_000)
        assert sorted(map(as_read, page["messages"])) == [record.as_read for record in self.log.records]
