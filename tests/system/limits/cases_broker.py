"""Cases for topics, retention, consumer groups, erasures and administration."""

from __future__ import annotations

import base64

from tests.support.waiting import wait_for
from tests.system.limits.generator import INT64, MAX_TOPICS, NAME, PRODUCE_BODY, OneOf, Range, Request, case, compact

PARTITIONS = Range(1024, minimum=1)
COUNT = Range(INT64, 0, minimum=0)
GROUP = Range(NAME, 8)
COMMITS = 10_000


def long_enough(limit):
    """Raise a positive retention limit so high that it cannot remove records while a later probe compares states."""
    return max(limit, 1 << 40) if limit > 0 else limit


@case("POST /broker/topics", name=Range(NAME, 8, minimum=1), partitions=PARTITIONS, ttl_ms=COUNT, max_bytes=COUNT,
      storage=OneOf("sealed", "rocket"))  # fmt: skip
def create_topic(api, name, partitions, ttl_ms, max_bytes, storage):
    retention = {"ttl_ms": ttl_ms, "max_bytes": max_bytes}
    body = {"name": api.name(name), "partitions": partitions, "retention": retention, "storage": storage}
    return Request("/broker/topics", body)


@case("POST /broker/topics", "POST /broker/topics/{topic}/produce", "PUT /broker/queue/{topic}/{group}", "PUT /streams/{name}",
      heavy=True, topics=Range(MAX_TOPICS, MAX_TOPICS))  # fmt: skip
def last_topic(api, topics):
    """Probe the topic count limit on each endpoint that creates topics. The new topic would be number ``topics``."""
    source, name = api.shared_topic(), api.name()
    others = [one["topic"] for one in api.get("/broker/topics?limit=1000")["topics"] if one["topic"] != source]
    api.delete_streams()
    for topic in others[topics - 2 :]:
        api.ok("DELETE", f"/broker/topics/{topic}")
    for _ in range(len(others), topics - 2):
        api.topic()
    return {
        "POST /broker/topics": Request("/broker/topics", compact({"name": name})),
        "POST /broker/topics/{topic}/produce": Request(f"/broker/topics/{name}/produce", b"v"),
        "PUT /broker/queue/{topic}/{group}": Request(f"/broker/queue/{source}/{name}", compact({"dead_letter": name})),
        "PUT /streams/{name}": Request(f"/streams/{name}", compact({"source": {"topic": source}, "into": {"topic": name}})),
    }[api.route]


@case("PUT /broker/topics/{topic}", partitions=PARTITIONS, storage=OneOf("sealed", "rocket"))
def add_partitions(api, partitions, storage):
    return Request(f"/broker/topics/{api.topic(storage=storage)}", {"partitions": partitions})


@case("DELETE /broker/topics/{topic}", name=Range(NAME, 8), partitions=OneOf(1, 1024))
def delete_topic(api, name, partitions):
    topic = api.topic(partitions, name_length=min(name, NAME))
    return Request(f"/broker/topics/{topic.ljust(name, '_')}")


@case("POST /broker/retention", partition=Range(1023, 0, minimum=0), ttl_ms=COUNT, max_bytes=COUNT)
def retention(api, partition, ttl_ms, max_bytes):
    topic = api.shared_topic(1024, records=1)
    body = {"topic": topic, "partition": partition, "ttl_ms": long_enough(ttl_ms), "max_bytes": long_enough(max_bytes)}
    return Request("/broker/retention", body, watch=(f"/broker/topics/{topic}",))


@case("POST /broker/delete-before", partition=Range(3, 0, minimum=0), offset=Range(5, minimum=0))
def delete_before(api, partition, offset):
    body = {"topic": api.shared_topic(4, records=5), "partition": partition, "before_offset": offset}
    return Request("/broker/delete-before", body)


# -- consumer groups ------------------------------------------------------------------------------------------------
@case(
    "POST /broker/commit",
    body_limit=PRODUCE_BODY,
    group=Range(NAME, 8, minimum=1),
    partition=Range(3, 0, minimum=0),
    offset=Range(5, minimum=0),
)
def commit(api, group, partition, offset):
    body = {"topic": api.shared_topic(4, records=5), "group": api.name(group), "partition": partition, "next_offset": offset}
    return Request("/broker/commit", body)


@case("POST /broker/commit", body_limit=PRODUCE_BODY, form=OneOf("one cursor", "cursors", "offsets"), group=OneOf(8, NAME))
def commit_many_partitions(api, form, group):
    topic = api.shared_topic(1024, records=1)
    cursor = api.get(f"/broker/topics/{topic}/records?limit=10000")["next_cursor"]
    position = {"partition": 1023, "offset": 0} if form == "offsets" else {"cursor": cursor}

    def one():
        return {"topic": topic, "group": api.name(group), **position}

    count = {"one cursor": 1, "cursors": COMMITS // 1024, "offsets": COMMITS}[form]
    return Request("/broker/commit", [one() for _ in range(count)])


@case("POST /broker/groups/{group}/reset", group=GROUP, partitions=OneOf(1, 1024), to=OneOf("latest", "earliest", "tail:1"))
def reset_group(api, group, partitions, to):
    return Request(f"/broker/groups/{api.name(group)}/reset", {"topic": api.shared_topic(partitions, records=1), "to": to})


@case("DELETE /broker/groups/{group}", group=GROUP, partitions=OneOf(1, 1024))
def delete_group(api, group, partitions):
    name = api.name(min(group, NAME))
    api.ok("POST", f"/broker/groups/{name}/reset", {"topic": api.shared_topic(partitions, records=1), "to": "latest"})
    return Request(f"/broker/groups/{name.ljust(group, '_')}")


# -- erasures -------------------------------------------------------------------------------------------------------
def erasure_finishes(api):
    def verify(response):
        wait_for(lambda: all(api.get(f"/broker/erase/{response['id']}")["members"].values()), "the erasure does not finish")

    return verify


def erase_request(api, topics, keys, stored, names, verify=None):
    def encoded(number, length):
        return base64.b64encode(str(number).encode().ljust(length, b"\xff")).decode()

    api.ok("PUT", "/kv/e/0" + "%FF" * (min(names, 511) - 2), b"v")
    body = {
        "keys": [encoded(at, 8) for at in range(keys)],
        "topics": topics,
        "stored": [{"namespace": "e", "key": encoded(at, names - 1 if at == 0 else 8)} for at in range(stored)],
        "partial": topics == "*",  # other cases leave undeclared queries behind
    }
    return Request("/broker/erase?encoding=b64", body, watch=("/kv/e",), verify=verify)


@case("POST /broker/erase", body_limit=PRODUCE_BODY, keys=Range(100, minimum=1), stored=Range(100), names=Range(511, 8))
def erase(api, keys, stored, names):
    return erase_request(api, [api.shared_topic(records=1)], keys, stored, names)


@case(
    "POST /broker/erase",
    body_limit=PRODUCE_BODY,
    heavy=True,
    topics=OneOf(1, 8),
    everything=OneOf(False, True),
    keys=Range(100, 100),
)
def erase_in_many_partitions(api, topics, everything, keys):
    names = [api.shared_topic(1024 - at, records=1) for at in range(topics)]
    return erase_request(api, "*" if everything else names, keys, 1, 8, erasure_finishes(api))


@case("PUT /broker/erase/outputs", fields=Range(64))
def declare_output(api, fields):
    name = api.shared_topic(records=1)
    query = {"source": {"topic": name}, "aggregate": {"group_by": ["user"]}, "into": {"kv": "declared"}}
    api.ok("PUT", "/streams/declared", query)
    api.ok("POST", "/streams/declared/pause")
    return Request("/broker/erase/outputs", {"table": "declared", "person": ["user"] * fields})


# -- administration -------------------------------------------------------------------------------------------------
@case("POST /admin/sealed/gc", max_age_ms=COUNT, max_bytes=COUNT)
def collect_segments(api, max_age_ms, max_bytes):
    return Request("/admin/sealed/gc", {"max_age_ms": long_enough(max_age_ms), "max_bytes": long_enough(max_bytes)})


@case(
    "POST /admin/snapshot",
    "POST /admin/clock/confirm",
    "POST /admin/sealed/release",
    "POST /admin/compact",
    "POST /admin/feature-level/raise",
)
def without_parameters(api):
    return Request(api.route.split()[1], {})


@case("POST /ha/transfer", known=OneOf(True, False))
def transfer_leadership(api, known):
    """Transfer to the current leader, because the other probes rely on rocket topics keeping their records."""
    return Request("/ha/transfer", {"node_id": api.leader if known else "n" * 60_000}, beyond=not known)


@case("POST /ha/membership/{change}", priority=Range(1000, 10, minimum=0))
def add_learner(api, priority):
    """The learner never starts. Its ports are reserved for this test."""
    peer, client = (f"127.0.0.1:{port}" for port in api.spare_ports)
    body = {"node_id": "learner", "advertise_addr": peer, "http_addr": client, "priority": priority}

    def remove(_response):
        api.ok("POST", "/ha/membership/remove", {"node_id": "learner"})

    return Request("/ha/membership/add", body, verify=remove)


@case("POST /tickets", length=Range(4096, 40), ttl_ms=Range(3_600_000, 1000))
def ticket(api, length, ttl_ms):
    return Request("/tickets", {"url": "/kv/app?watch=1&prefix=".ljust(length, "p"), "ttl_ms": ttl_ms})
