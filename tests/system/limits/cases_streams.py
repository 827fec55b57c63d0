"""Cases for queries, joins and continuous queries."""

from __future__ import annotations

from tests.support.waiting import wait_for
from tests.system.limits.generator import KIB, MIB, NAME, OneOf, Range, Request, case

STREAM = "PUT /streams/{name}"
DURATION_MS = 10 * 366 * 86_400_000


def nested_filter(depth):
    condition = {"field": "a", "op": "missing"}
    for _ in range(depth):
        condition = {"all": [condition]}
    return condition


@case("POST /broker/query", limit=Range(100_000, minimum=1), rows=Range(100_000, minimum=0), max_bytes=Range(32 * MIB, MIB),
      max_ms=Range(60_000, 10_000), conditions=Range(256), depth=Range(16, 0), choices=Range(1000), groups=Range(64),
      measures=Range(64), path=Range(256, 4), windows=Range(100), partitions=OneOf(1, 1024))  # fmt: skip
def query(api, limit, rows, max_bytes, max_ms, conditions, depth, choices, groups, measures, path, windows, partitions):
    filters = [nested_filter(depth), {"not": {"field": "a", "op": "in", "value": list(range(choices))}}]
    filters += [nested_filter(0)] * (conditions - depth - 3)
    body = {
        "source": {"topic": api.shared_topic(partitions, records=1), "limit": limit},
        "filter": filters,
        "window": {"type": "hopping", "size_ms": 1000 * windows, "slide_ms": 1000},
        "aggregate": {
            "group_by": [str(at).ljust(path, "p") for at in range(groups)],
            "measures": [{"op": "p99", "field": "a", "as": f"m{at}"} for at in range(measures)],
        },
        "transform": {"emit_rows": rows},
        "max_bytes": max_bytes,
        "max_ms": max_ms,
    }
    return Request("/broker/query", body)


@case("POST /broker/join", keys=Range(16), fields=Range(64), rows=Range(100_000, minimum=1), size_ms=Range(DURATION_MS))
def join(api, keys, fields, rows, size_ms):
    source = {"topic": api.shared_topic(records=3)}
    paths = [f"k{at}" for at in range(keys)]
    emit = {"left_fields": [f"f{at}" for at in range(fields)], "max_rows": rows}
    on = {"left_keys": paths, "right_keys": paths}
    return Request("/broker/join", {"left": source, "right": source, "on": on, "emit": emit, "window": {"size_ms": size_ms}})


def drains(api, name, rows, *, may_fail=False, steps=1):
    """Return a check that a continuous query writes ``rows`` rows.

    With ``may_fail``, the query may fail instead, as it does when its state is too large. It may write the rows up to
    ``steps`` times, because a group without a window is written by every step that changes it.
    """

    def finished():
        status = api.get(f"/streams/{name}")
        return status if status["state"] == "failed" or (status["lag"] == 0 and status["rows_out"] >= rows) else None

    def verify(_response):
        try:
            status = wait_for(finished, lambda: f"the query is stuck: {api.get(f'/streams/{name}')}")
        finally:
            api.ok("DELETE", f"/streams/{name}")
        is_complete = status["rows_out"] in [rows * times for times in range(1, steps + 1)]
        assert may_fail if status["state"] == "failed" else is_complete, (status["reason"], status["rows_out"])

    return verify


@case(STREAM, name=Range(NAME, 8), output=Range(NAME, 8), idle_ms=Range(DURATION_MS, 0, minimum=0), partitions=OneOf(1, 1024))
def create_stream(api, name, output, idle_ms, partitions):
    stream = api.name(name)
    body = {"source": {"topic": api.shared_topic(partitions, records=1)}, "into": {"topic": api.name(output)}, "idle_ms": idle_ms}
    return Request(f"/streams/{stream}", body, verify=drains(api, stream, partitions))


@case(STREAM, heavy=True, streams=Range(64))
def many_streams(api, streams):
    """The last query has a new output topic, which a refusal must not create."""
    body = {"source": {"topic": api.shared_topic()}, "into": {"topic": api.shared_topic(2)}, "idle_ms": 0}
    existing = [one["stream"] for one in api.get("/streams")["streams"]]
    for name in existing[streams - 1 :]:
        api.ok("DELETE", f"/streams/{name}")
    for _ in range(len(existing), streams - 1):
        api.ok("PUT", f"/streams/{api.name()}", body)
    return Request(f"/streams/{api.name()}", body | {"into": {"topic": api.name()}})


@case(STREAM, heavy=True, shape=OneOf("copy", "table", "fields", "join", "windows", "elements"), size=OneOf(KIB, 200 * KIB, MIB))
def stream_with_large_output(api, shape, size):
    """Process five records of ``size`` bytes, which most query shapes expand to many rows."""
    topic, name, count = api.topic(), api.name(), 5
    text = "v" * (size - 300)
    api.fill(
        topic, [{"json": {"k": 1, "n": at, "t": at * 1000, "list": list(range(40)), "o": {"v": text}}} for at in range(count)]
    )
    source, into = {"topic": topic}, {"topic": api.name()}
    last = [{"op": "last", "field": "o.v"}]
    emit = {"left_fields": ["o"], "right_fields": ["o"]}
    hopping = {"type": "hopping", "size_ms": 100, "slide_ms": 1, "time_field": "t"}
    body, rows = {
        "copy": ({"source": source}, count),
        "table": ({"source": source, "into": into | {"kv": "table", "partition_by": "n"}}, count),
        "fields": ({"source": source, "transform": {"left_fields": ["o", "o.v"]}}, count),
        "join": ({"left": source, "right": source, "on": {"left_key": "k", "right_key": "k"}, "emit": emit}, count * count),
        "windows": ({"source": source, "window": hopping, "aggregate": {"measures": last}}, 100 * (count - 1)),
        "elements": ({"source": source, "aggregate": {"each": "list", "group_by": ["list"], "measures": last}}, 40),
    }[shape]
    if shape == "elements":
        body["into"] = {"kv": "table"}
    steps = count if shape == "elements" else 1
    verify = drains(api, name, rows, may_fail=size > KIB and shape not in ("copy", "table"), steps=steps)
    return Request(f"/streams/{name}", {"into": into, "idle_ms": 0} | body, verify=verify)


@case("POST /broker/query", STREAM, heavy=True, elements=OneOf(700, 10), measures=OneOf(1, 8))
def one_value_in_many_groups(api, elements, measures):
    """Aggregate one 100 KiB record, of which ``last`` keeps a copy for each element and measure."""
    topic, name = api.topic(), api.name()
    api.fill(topic, [{"json": {"list": list(range(elements)), "v": "v" * 100 * KIB}}])
    last = [{"op": "last", "field": "v", "as": f"m{at}"} for at in range(measures)]
    body = {"source": {"topic": topic}, "aggregate": {"each": "list", "group_by": ["list"], "measures": last}}
    if api.route != STREAM:
        return Request("/broker/query", body, expands=elements > 10)
    verify = drains(api, name, elements, may_fail=elements > 10)
    return Request(f"/streams/{name}", body | {"into": {"topic": api.name()}}, verify=verify)


@case("POST /streams/{name}/pause", "POST /streams/{name}/resume", "DELETE /streams/{name}", name=Range(NAME, 8))
def control_stream(api, name):
    stream = api.name(min(name, NAME))
    api.ok("PUT", f"/streams/{stream}", {"source": {"topic": api.shared_topic()}, "into": {"topic": api.shared_topic(2)}})
    return Request(api.route.split()[1].format(name=stream.ljust(name, "_")))
