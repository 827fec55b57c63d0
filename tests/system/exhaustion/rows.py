"""One row for each way in which a resource runs out."""
# ruff: noqa: RUF012

import json
import random
import re
import socket

from ayder.broker.queues.restrictions.memory_guard import RECORD_BYTES
from ayder.model.resources import Resource
from tests.http.frontends.nodes import request
from tests.support.small_disks import mounted
from tests.support.waiting import wait_for

ROWS = []


def patch(module, name, value):
    """Return start-up code that lowers a limit or a delay that has no setting."""
    return f"import {module}\nassert hasattr({module}, {name!r})\n{module}.{name} = {value}\n"


def api(client, method, path, body=None):
    return json.loads(client.api(method, path, b"" if body is None else json.dumps(body).encode()).body)


class Row:
    """An application that uses up a resource with numbered writes. The operator can spare whatever is named ``old``."""

    resource: Resource
    code = "invalid_request"
    cause: str
    """Words of the error that name what takes the space."""
    settings = {}
    startup_code = ""
    placeholders = {}
    """The operator's choice for each capitalised word of the error's commands."""
    near_ratio = 0.8
    """The use from which the alert and the doctor must warn."""
    alert = "AyderLimitNearlyReached"
    writes_per_scrape = 1
    """How many writes to send between two looks at the metric."""
    max_elections = 0

    def __init_subclass__(cls):
        if "cause" in vars(cls):
            ROWS.append(cls)

    def __init__(self, site):
        """Called before the nodes start."""
        self.site = site

    def prepare(self, client):
        self.write(client, "old")

    def write(self, client, number):
        """Use some more of the resource. This is repeated after an error."""
        raise NotImplementedError

    def stored(self, client):
        """Return the numbers of the writes that still exist, as strings."""
        raise NotImplementedError

    def follow(self, message):
        """Do what an error says."""
        commands = re.findall(r"`(ayder [^`]+)`", message)
        assert commands, message
        for command in commands:
            result = self.site.run(" ".join(self.placeholders.get(word, word) for word in command.split()))
            assert result.code == 0, (command, result)

    def settled_ratio(self):
        """Return the use once the previous writes have had their full effect."""
        return self.site.ratio(self.resource)

    def listed(self, kind):
        return re.findall(r"\bitem-(\d+)", self.site.run(f"ayder {kind} ls").out.decode())


# -- numbers of things ----------------------------------------------------------------------------------------------------
class Counted(Row):
    """The operator deletes two things, so that the application's next one does not fill the limit again."""

    kind: str
    placeholder: str

    def prepare(self, client):
        self.write(client, "old")
        self.write(client, "older")

    def follow(self, message):
        for name in ("item-old", "item-older"):
            self.placeholders = {"TOPIC": "witness", self.placeholder: name}
            super().follow(message)

    def stored(self, client):
        return self.listed(self.kind)


class Topics(Counted):
    resource = Resource.TOPICS
    cause = "10 topics"
    settings = {"topics__max_topics": 10}
    kind = "topic"
    placeholder = "TOPIC"

    def write(self, client, number):
        client.topic(f"item-{number}").send("1")


class Groups(Counted):
    resource = Resource.GROUPS
    cause = "10 consumer groups"
    settings = {"topics__max_groups": 10}
    kind = "group"
    placeholder = "GROUP"

    def write(self, client, number):
        api(client, "POST", "/broker/commit", {"topic": "witness", "group": f"item-{number}", "partition": 0, "offset": 0})

    def prepare(self, client):
        """The remedy has one command for a queue and one for a group, so each unused group has a queue and another topic."""
        client.topic("other").send("1", partition=0)
        for group in ("item-old", "item-older"):
            api(client, "PUT", f"/broker/queue/witness/{group}", {})
            api(client, "POST", "/broker/commit", {"topic": "other", "group": group, "partition": 0, "offset": 0})


class GroupMembers(Row):
    """Each write starts a consumer of a topic with one partition. None sends heartbeats, so their leases are made long."""

    resource = Resource.GROUP_MEMBERS
    code = "overloaded"
    cause = "10 group members"
    settings = {"topics__max_members_per_token": 10}
    startup_code = patch("ayder.broker.sharing.members", "LEASE_MS", 3_600_000)

    def prepare(self, client):
        for name in ("owner", "old", "older"):
            self.write(client, name)

    def write(self, client, number):
        api(client, "PUT", f"/broker/groups/readers/members/item-{number}", {"topics": "witness"})

    def follow(self, message):
        (command,) = re.findall(r"`(ayder [^`]+)`", message)
        (group,) = self.site.run(f"{command.replace('GROUP', 'readers')} -o json").documents
        idle = [one["member"] for one in group["members"] if not one["partitions"]]
        assert "item-owner" not in idle
        for name in ("item-old", "item-older"):
            assert name in idle
            api(self.site.client(), "DELETE", f"/broker/groups/readers/members/{name}")

    def stored(self, client):
        return re.findall(r"\bitem-(\d+)", self.site.run("ayder group show readers").out.decode())


class Queues(Counted):
    resource = Resource.QUEUES
    cause = "10 queues"
    settings = {"topics__max_groups": 10}
    kind = "queue"
    placeholder = "GROUP"

    def write(self, client, number):
        api(client, "PUT", f"/broker/queue/witness/item-{number}", {"backoff_ms": [1000]})


class Schedules(Counted):
    resource = Resource.SCHEDULES
    cause = "10 schedules"
    startup_code = patch("ayder.schedules.registry", "MAX_SCHEDULES", 10)
    kind = "schedule"
    placeholder = "NAME"

    def write(self, client, number):
        client.schedule(f"item-{number}").put("ticks", "tick", every=86_400)


class Queries(Counted):
    resource = Resource.QUERIES
    cause = "5 continuous queries"
    startup_code = patch("ayder.http.handlers.streams.continuous", "MAX_STREAMS", 5)
    kind = "stream"
    placeholder = "STREAM"

    def write(self, client, number):
        api(client, "PUT", f"/streams/item-{number}", {"source": {"topic": "witness"}, "into": {"topic": "copies"}})


class Schemas(Counted):
    resource = Resource.SCHEMAS
    code = "kv_full"
    cause = "schema versions"
    settings = {"kv__max_value_bytes": 2048}
    kind = "schema"
    placeholder = "SCHEMA"

    def write(self, client, number):
        api(client, "PUT", f"/schemas/item-{number}", {"type": "avro", "schema": '"long"'})


class Partitions(Row):
    """Partitions cannot be removed, so the application must move on to the second topic, and the warning ends with time."""

    resource = Resource.PARTITIONS
    cause = "10 partitions"
    settings = {"topics__max_partitions": 10, "topics__default_partitions": 1}
    startup_code = patch("ayder.node.monitoring.resource_monitor", "WARNING_S", 5)
    placeholders = {"TOPIC": "second"}

    def prepare(self, client):
        self.topic = "first"
        client.topic("first").create(1)

    def write(self, client, number):
        api(client, "PUT", f"/broker/topics/{self.topic}", {"partitions": number + 1 if self.topic == "first" else 2})

    def follow(self, message):
        super().follow(message)
        self.topic = "second"

    def stored(self, client):
        first, second = (len(api(client, "GET", f"/broker/topics/{name}")["partitions"]) for name in ("first", "second"))
        return map(str, range(first + second - 1))


# -- space for records ----------------------------------------------------------------------------------------------------
class Records(Row):
    """The application writes to the topic ``new``, after ``old_writes`` to the topic ``old``."""

    storage = "sealed"
    value_bytes = 1
    old_writes = 0
    placeholders = {"TOPIC": "old", "SIZE": "10K"}

    def prepare(self, client):
        for name in ("old", "new"):
            client.topic(name).create(1, storage=self.storage)
        for number in range(self.old_writes):
            self.write(client, number, "old")

    def write(self, client, number, topic="new"):
        client.topic(topic).send(random.Random(f"{topic}{number}").randbytes(self.value_bytes), key=str(number))

    def stored(self, client):
        return [record.key.decode() for record in client.topic("new").read()]


class Disk(Records):
    resource = Resource.DISK
    code = "storage_full"
    cause = "the disk is full"
    settings = {"storage__reserve_bytes": 1 << 20}
    near_ratio = 0.9
    alert = "AyderDiskNearlyFull"
    max_elections = 2  # each member may hand over once, to one that still has space
    value_bytes = 100_000
    old_writes = 80

    def __init__(self, site):
        super().__init__(site)
        for name, node in site.cluster.nodes.items():
            disk = site.directory / name / "disk"
            site.on_exit.enter_context(mounted([disk], "16m"))
            node.data = disk / "data"


class RocketRecords(Records):
    resource = Resource.ROCKET_MEMORY
    code = "memory_full"
    cause = "records use"
    settings = {"topics__rocket_memory_bytes": 1 << 20}
    storage = "rocket"
    value_bytes = 30_000
    old_writes = 20


class RocketKeys(Records):
    """Retention keeps hardly any of the old topic's records, but all its idempotency keys."""

    resource = Resource.ROCKET_MEMORY
    code = "memory_full"
    cause = "retention does not free those keys"
    settings = {"topics__rocket_memory_bytes": 65_536}
    storage = "rocket"
    old_writes = 650

    def prepare(self, client):
        client.topic("old").create(1, storage="rocket")
        client.topic("old").set_retention(max_bytes=10)
        super().prepare(client)

    def follow(self, message):
        first_choice, _, _ = message.partition(", or in a cluster")
        super().follow(first_choice)


class IdempotencyBudget(Records):
    resource = Resource.IDEMPOTENCY_KEYS
    code = "memory_full"
    cause = "idempotency keys"
    writes_per_scrape = 10

    def prepare(self, client):
        super().prepare(client)
        self.site.configure("topics.idempotency_budget_bytes", 16_384)
        wait_for(lambda: self.site.ratio(self.resource) > 0)

    def follow(self, message):
        self.site.configure(re.search(r"raise (\S+) in each node's configuration file", message)[1], 1 << 20)


# -- the KV store ---------------------------------------------------------------------------------------------------------
class KvValues(Row):
    resource = Resource.KV_STORE
    code = "kv_full"
    cause = "keys and values"
    settings = {"kv__map_bytes": 16 << 20, "kv__flush_interval_ms": 20, "storage__segment_bytes": 64 << 20}
    near_ratio = 0.9
    alert = "AyderKeysNearlyFull"
    placeholders = {"NAMESPACE/KEY...": "old/0 old/1", "NAMESPACE": "old"}

    def prepare(self, client):
        for number in range(80):
            self.write(client, number, "old")

    def write(self, client, number, namespace="new"):
        client.kv(namespace).put(str(number), bytes(100_000))

    def settled_ratio(self):
        leader = self.site.cluster.client(self.site.cluster.wait_leader())
        wait_for(lambda: leader.metric("ayder_kv_overlay_bytes") == 0)
        return super().settled_ratio()

    def stored(self, client):
        return [entry.key for entry in client.kv("new").items()]


class KvKeys(KvValues):
    """The clients' idempotency keys fill a store that holds one value. It is made to look 64 times as full, to save time."""

    cause = "idempotency keys"
    startup_code = (
        patch("ayder.kv.idempotency_budget", "MINIMUM_S", 1)
        + "from ayder.storage.lmdb.backend import LmdbKv\n"
        + "LmdbKv.fill_ratio = lambda self, real=LmdbKv.fill_ratio: 64 * real(self)\n"
    )
    writes_per_scrape = 20

    def prepare(self, client):
        pass

    def write(self, client, number):
        client.kv("new").put("count", str(number + 1))

    def follow(self, message):
        self.site.configure(*re.search(r"set `(\S+) = (\d+)` in each node's configuration file", message).groups())

    def stored(self, client):
        return map(str, range(int(client.kv("new").get("count").text)))


# -- memory and connections -----------------------------------------------------------------------------------------------
class Memory(Row):
    """Each queue holds all the delayed jobs. Memory is really used, but the limit comes from a file instead of a cgroup.

    A job is made to look five times as large, so that the copy for a checkpoint is a large part of the limit.
    """

    resource = Resource.MEMORY
    code = "queue_full"
    cause = "largest uses are queues"
    placeholders = {"TOPIC": "reminders", "GROUP": "old"}
    settings = {"storage__segment_bytes": 64 << 20, "topics__default_partitions": 1}

    def __init__(self, site):
        super().__init__(site)
        self._limit = site.directory / "memory-limit"
        self._set_limit(1 << 40)
        self.startup_code = patch("ayder.runtime.platform", "memory_bytes", f"lambda: int(open({str(self._limit)!r}).read())")
        self.startup_code += patch("ayder.node.monitoring.memory_report", "LIMIT_INTERVAL_S", 0.2)
        for module in ("ayder.broker.queues.restrictions.memory_guard", "ayder.node.monitoring.memory_report"):
            self.startup_code += patch(module, "RECORD_BYTES", 5 * RECORD_BYTES)

    def _set_limit(self, size_bytes):
        new = self._limit.with_suffix(".new")
        new.write_text(str(size_bytes))
        new.replace(self._limit)

    def prepare(self, client):
        delayed = {"Ayder-Header-Ayder-Deliver-After-Ms": "86400000"}
        for topic in ["reminders"] * 3 + ["follow-ups"]:
            client.api("POST", f"/broker/topics/{topic}/produce-ndjson", b"1\n" * 10_000, headers=delayed)
        self._read_all(client, "reminders/old")
        self.site.run("ayder doctor")  # its first run allocates memory
        self._set_limit(round(self.site.ratio(self.resource) * (1 << 40) / 0.72))
        wait_for(lambda: self.site.ratio(self.resource) > 0.5)

    def _read_all(self, client, queue):
        while api(client, "POST", f"/broker/queue/{queue}/receive").get("incomplete"):
            pass

    def write(self, client, number):
        self._read_all(client, f"follow-ups/item-{number}")

    def stored(self, client):
        return [
            name
            for name in self.listed("queue")
            if api(client, "GET", f"/broker/queue/follow-ups/item-{name}")["delayed"] == 10_000
        ]


class WaitingClients(Row):
    """Each write is a short poll, after which a leaked one stays open."""

    resource = Resource.WAITING_CLIENTS
    code = "overloaded"
    cause = "20 waiting long polls"
    settings = {"http__max_stream_subscribers": 20, "http__max_connections": 15, "http__max_long_poll_ms": 600_000}
    POLL = "/broker/topics/quiet/records?from=latest&wait_ms="

    def prepare(self, client):
        client.topic("quiet").create(1)
        self._leaked = []
        self._is_leaking = True

    def write(self, client, number):
        api(client, "GET", f"{self.POLL}50")
        client.topic("polls").send(str(number))
        if self._is_leaking and len(self._leaked) < 20:  # a short poll that expires before it can wait passes at the limit too
            cluster = self.site.cluster
            # Members may exceed the limit on connections, so these must not come from their address.
            address = ("127.0.0.1", cluster.client_ports[cluster.wait_leader()])
            connection = self.site.on_exit.enter_context(socket.create_connection(address, source_address=("127.0.0.2", 0)))
            connection.sendall(request("GET", f"{self.POLL}600000"))
            self._leaked.append(connection)
            wait_for(lambda: self.site.ratio(self.resource) >= len(self._leaked) / 20)

    def follow(self, message):
        (command,) = re.findall(r"`(ayder [^`]+)`", message)
        _, busiest, *_ = self.site.run(f"{command} -n 1 -i 100ms").lines
        token, _, _, waiting, *_ = busiest.split()
        assert token == "dev"
        assert int(waiting) >= len(self._leaked)
        self._is_leaking = False
        for connection in self._leaked:
            connection.close()

    def stored(self, client):
        return [record.text for record in client.topic("polls").read()]
