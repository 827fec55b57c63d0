"""A topic of Avro values whose schema evolves, and schemas that come and go."""

import base64
import io
import json

import fastavro
import pytest

from ayder.client import Invalid
from tests.system.aging.application import Feature

PATH = "/broker/topics/trips"
MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 18, "scale": 2}
TIME = {"type": "int", "logicalType": "time-millis"}


def schema_with(extra_fields):
    added = [{"name": f"extra{number}", "type": "long", "default": 0} for number in range(extra_fields)]
    return {"type": "record", "name": "Trip", "fields": [{"name": "id", "type": "long"}, *added]}


def registration(extra_fields):
    return {"type": "avro", "schema": json.dumps(schema_with(extra_fields))}


class Schemas(Feature):
    async def start(self):
        self.ids, self.trips, self.highest_id = [], [], 0
        self.has_topics = False
        await self.evolve()
        await self.api("POST", "/broker/topics", {"name": "trips", "partitions": 1})
        await self.enforce_schema()
        self.fares, self.fare_fields = [], [{"name": "id", "type": "long"}, {"name": "cents", "type": "long"}]
        await self.swap_fields()
        await self.api(
            "POST", "/broker/topics", {"name": "fares", "partitions": 1, "schema": {"name": "fare", "encoding": "binary"}}
        )
        self.shifts, self.shift_versions = [], 0
        await self.break_compatibility()
        await self.api(
            "POST", "/broker/topics", {"name": "shifts", "partitions": 1, "schema": {"name": "shift", "encoding": "binary"}}
        )
        await self.api("POST", "/broker/topics", {"name": "notes", "partitions": 1})
        self.notes = []
        self.has_topics = True

    async def break_compatibility(self):
        """Register a version that cannot read any earlier one, whose records must keep their own field."""
        self.shift_versions += 1
        schema = {"type": "record", "name": "Shift", "fields": [{"name": f"end{self.shift_versions}", "type": TIME}]}
        await self.register_ambiguous("shift", schema, compatibility="none")

    async def produce_shift(self):
        self.shifts.append({f"end{self.shift_versions}": "24:00:00.000"})
        encoded = await self.api("POST", "/broker/topics/shifts/encode", self.shifts[-1])
        await self.client.topic("shifts").send(base64.b64decode(encoded["value_b64"]))

    async def produce_note(self):
        """Write JSON under a schema that is then removed, and an empty tombstone."""
        await self.api("PUT", "/broker/topics/notes/schema", {"name": "shift"})
        self.notes.append({f"end{self.shift_versions}": 1000})
        await self.client.topic("notes").send(self.notes[-1], key="note")
        await self.api("DELETE", "/broker/topics/notes/schema")
        await self.client.topic("notes").send(b"", key="note", tombstone=True)

    async def swap_fields(self):
        """Register a version that would misread every value of the previous one, because the values have no header."""
        self.fare_fields = [{**field, "default": next(self.app.numbers)} for field in reversed(self.fare_fields)]
        schema = {"type": "record", "name": "Fare", "fields": [*self.fare_fields, {"name": "tip", "type": MONEY}]}
        await self.register_ambiguous("fare", schema)

    async def register_ambiguous(self, name, schema, **options):
        """Register a version while the schema's topic, if it exists yet, is pinned to the previous one."""
        path = f"/broker/topics/{name}s"
        setting = None
        if self.has_topics:
            setting = (await self.api("GET", path))["schema"]
            latest = await self.api("GET", f"/schemas/{name}")
            await self.api("PUT", f"{path}/schema", setting | {"version": latest["version"]})
        await self.api("PUT", f"/schemas/{name}", {"type": "avro", "schema": json.dumps(schema), **options})
        if setting is not None:
            await self.api("PUT", f"{path}/schema", setting)

    def steps(self):
        return {
            self.produce: 4,
            self.evolve: 1,
            self.register_and_delete: 1,
            self.suspend_validation: 0.5,
            self.change_format: 1,
            self.produce_note: 0.5,
            self.check: 1,
        }

    async def enforce_schema(self):
        await self.api("PUT", f"{PATH}/schema", {"name": "trip", "encoding": "binary", "framing": "confluent"})

    async def register(self, name, extra_fields):
        registered = await self.api("PUT", f"/schemas/{name}", registration(extra_fields))
        assert registered["created"] and registered["id"] > self.highest_id, f"a schema id was reused: {registered}"
        self.highest_id = registered["id"]
        return registered["id"]

    async def evolve(self):
        if self.ids:
            await self.swap_fields()
            await self.break_compatibility()
            assert (await self.api("POST", "/schemas/trip/check", registration(len(self.ids))))["compatible"]
        self.ids.append(await self.register("trip", len(self.ids)))

    async def register_and_delete(self):
        await self.register("draft", 0)
        assert (await self.api("DELETE", "/schemas/draft"))["versions"] == [1]

    async def suspend_validation(self):
        assert (await self.api("DELETE", f"{PATH}/schema"))["changed"]
        await self.enforce_schema()

    async def change_format(self):
        encoding = self.random.choice(["binary", "plain-json", "avro-json"])
        setting = {"encoding": encoding, "framing": self.random.choice(["none", "confluent"])}
        await self.api("PUT", "/broker/topics/fares/schema", {"name": "fare", **setting})

    async def produce(self):
        version, value = self.random.randrange(len(self.ids)), io.BytesIO()
        self.trips.append(next(self.app.numbers))
        fastavro.schemaless_writer(value, schema_with(version), {"id": self.trips[-1]})
        await self.client.topic("trips").send(b"\0" + self.ids[version].to_bytes(4) + value.getvalue())
        await self.produce_fare()
        await self.produce_shift()
        with pytest.raises(Invalid):
            await self.client.topic("trips").send(b"not Avro")

    async def produce_fare(self):
        """Have the node convert a fare for the topic's current format. Its decimal is a number or text."""
        self.fares.append({"id": self.trips[-1], "cents": -1, "tip": 12.5})
        fare = {**self.fares[-1], "tip": self.random.choice([12.5, "12.50"])}
        encoded = await self.api("POST", "/broker/topics/fares/encode", fare)
        await self.client.topic("fares").send(base64.b64decode(encoded["value_b64"]))

    async def check(self):
        export = await self.app.request("GET", f"{PATH}/export")
        assert export.is_complete and [line["id"] for line in export.lines()] == self.trips
        assert list((await self.app.request("GET", "/broker/topics/fares/export")).lines()) == self.fares
        assert (await self.api("POST", "/broker/query", {"query": "fares limit 100"}))["rows"] == self.fares[:100]
        assert list((await self.app.request("GET", "/broker/topics/shifts/export")).lines()) == self.shifts
        notes = await self.api("POST", "/broker/query", {"query": "notes limit 100"})
        assert (notes["rows"], notes["stats"]["undecodable"]) == (self.notes[:100], 0)
        value = (await self.api("POST", f"{PATH}/encode", {"id": 7}))["value_b64"]
        batch = {"values_b64": [base64.b64encode(b'{"id":7}').decode()]}
        assert (await self.api("POST", f"{PATH}/encode-batch", batch))["values_b64"] == [value]
        (decoded,) = (await self.api("POST", f"{PATH}/decode", {"values_b64": [value]}))["values"]
        assert json.loads(decoded["json"])["id"] == 7
        assert "id" in (await self.api("GET", f"{PATH}/value-type"))["type"]["struct"]
        assert [one["name"] for one in (await self.api("GET", "/schemas"))["schemas"]] == ["fare", "shift", "trip"]
        assert [one["id"] for one in (await self.api("GET", "/schemas/trip/versions"))["versions"]] == self.ids
        for path, version in [("trip", len(self.ids)), ("trip/versions/1", 1), (f"ids/{self.ids[0]}", 1)]:
            assert json.loads((await self.api("GET", f"/schemas/{path}"))["schema"]) == schema_with(version - 1)
