"""KV keys with conditions, TTLs, retries, watches and erasure."""

import base64
import itertools
from dataclasses import dataclass

import pytest
import trio

from ayder.client import Conflict, NotFound
from tests.system.aging.application import DAY_MS, HALF_HOUR_MS, Feature

NAMESPACE = "profiles"
PATH = f"/kv/{NAMESPACE}"
NAMES = [f"user/{number}" for number in range(25)]


@dataclass
class Item:
    value: str
    cas: int
    expires_at: int | None


class Keys(Feature):
    async def start(self):
        self.items = {}
        self.methods = itertools.cycle(["PUT", "POST"])
        self.secrets = {name: self.new_secret() for name in NAMES}

    def steps(self):
        return {self.put: 8, self.delete: 2, self.get: 3, self.watch: 2, self.erase: 1, self.let_a_key_expire: 0.5, self.check: 1}

    def new_secret(self):
        return f"secret-{next(self.app.numbers)}-"

    def version(self, name):
        return self.items[name].cas if name in self.items else 0

    async def put(self):
        for name in self.random.sample(NAMES, self.random.randint(1, 8)):
            await self.put_one(name)

    async def put_one(self, name):
        """Write a key, and return a function that retries the request."""
        value = self.secrets[name] + "x" * self.random.choice([0, 50, 3000, 20_000])
        ttl_ms = self.random.choice([None, HALF_HOUR_MS, 10 * DAY_MS + HALF_HOUR_MS])
        options = {"cas": self.version(name), "ttl_ms": ttl_ms, "idempotency_key": f"put-{next(self.app.numbers)}"}
        cas = (await self.api(next(self.methods), f"{PATH}/{name}", value, **options))["cas"]
        assert cas > max((item.cas for item in self.items.values()), default=0), "a version was reused"
        self.items[name] = Item(value, cas, ttl_ms and self.now + ttl_ms)

        async def retry():
            response = await self.api("PUT", f"{PATH}/{name}", value, **options)
            assert (response["cas"], response["duplicate"]) == (cas, True), response

        if self.random.random() < 0.2:
            await retry()
            with pytest.raises(Conflict):
                await self.api("PUT", f"{PATH}/{name}", "stale", cas=options["cas"])
        return retry

    async def delete(self):
        name = self.random.choice(NAMES)
        assert (await self.api("DELETE", f"{PATH}/{name}"))["deleted"] == (self.items.pop(name, None) is not None)

    async def get(self):
        name = self.random.choice(NAMES)
        if name in self.items:
            found = await self.api("GET", f"{PATH}/{name}")
            assert (base64.b64decode(found["value"]).decode(), found["cas"]) == (self.items[name].value, self.items[name].cas)
        else:
            with pytest.raises(NotFound):
                await self.api("GET", f"{PATH}/{name}")

    async def wait_for_erasures(self):
        """Until it is done, an erasure that affects a query's table may discard the history that a watch needs."""
        for feature in self.app.features:
            await feature.finish_erasure()

    async def watch(self):
        await self.wait_for_erasures()
        name = self.random.choice(NAMES)
        revision = (await self.api("GET", PATH, limit=1))["revision"]
        await self.put_one(name)
        changes = (await self.api("GET", PATH, watch=1, since=revision, wait_ms=5000))["changes"]
        assert [(one["key"], one["cas"]) for one in changes if one["type"] == "put"] == [(name, self.items[name].cas)], changes
        assert NAMESPACE in (await self.api("GET", "/kv"))["namespaces"]

    async def erase(self):
        name = self.random.choice(NAMES)
        revision = (await self.api("GET", PATH, limit=1))["revision"]
        retry = await self.put_one(name)
        erasure = await self.api("POST", "/broker/erase", {"stored": [{"namespace": NAMESPACE, "key": name}]})
        assert (await self.api("GET", "/kv/unchanged", watch=1, since=revision))["changes"] == [], "other watches continue"
        await self.app.erasure_began()
        del self.items[name]
        secret, self.secrets[name] = self.secrets[name], self.new_secret()
        await self.app.wait_until_erased(erasure["id"], [secret.encode()])
        await retry()
        self.app.check_files()
        await self.check_count()

    async def check_count(self):
        """The metric equals the listings, once expired keys are removed and continuous queries have caught up."""
        for _ in range(20):
            listed = 0
            for namespace in (await self.api("GET", "/kv"))["namespaces"]:
                listed += len([entry async for entry in self.client.kv(namespace).items()])
            if (counted := (await self.app.metrics()).get("ayder_kv_user_keys")) == listed:
                return
            await trio.sleep(1)
        pytest.fail(f"{counted} keys are counted, but {listed} are listed")

    async def time_passed(self):
        expired = [name for name, item in self.items.items() if item.expires_at and item.expires_at < self.now]
        for name in expired:
            del self.items[name]

    async def let_a_key_expire(self):
        await self.wait_for_erasures()
        cas = (await self.api("PUT", "/kv/sessions/session", "x", ttl_ms=HALF_HOUR_MS))["cas"]
        await self.app.pass_time(1)
        await self.app.wait_for(f"/kv/sessions?watch=1&since={cas}&wait_ms=1000", lambda page: page["changes"])
        self.app.effects.add("kv_expiry")

    async def check(self):
        found = {entry.key: (entry.text, entry.cas) async for entry in self.client.kv(NAMESPACE).items()}
        assert found == {name: (item.value, item.cas) for name, item in self.items.items()}
