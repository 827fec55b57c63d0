"""Cases for produce requests, the KV store and transactions."""

from __future__ import annotations

import base64
from urllib.parse import quote

from tests.system.limits.api import TYPED, all_headers
from tests.system.limits.generator import INT64, KIB, KV_BODY, MIB, NAME, PRODUCE_BODY, OneOf, Range, Request, case, compact

PRODUCE = "POST /broker/topics/{topic}/produce"
BATCH = "POST /broker/topics/{topic}/produce-ndjson"
TRANSACTION = "POST /broker/transaction"
RECORDS = 100_000
OPERATIONS = 10_000
KEY = Range(4 * KIB)
HEADERS = Range(64, 0)
IDEMPOTENCY_KEY = Range(512, 0)
STORAGE = OneOf("sealed", "rocket")
TEN_YEARS_MS = 10 * 366 * 86_400_000


def idempotency(api, length):
    return {"Idempotency-Key": api.name(length)} if length else {}


def appends(api, topic, count):
    """Return a check that the topic has grown by ``count`` records."""
    before = api.records_in(topic)

    def verify(_response):
        assert api.records_in(topic) == before + count

    return verify


def stores(count):
    def verify(response):
        assert response["count"] == count

    return verify


@case(PRODUCE, body_limit=PRODUCE_BODY, size=Range(PRODUCE_BODY), key=IDEMPOTENCY_KEY, name=Range(NAME, 8))
def record_in_a_new_topic(api, size, key, name):
    return Request(f"/broker/topics/{api.name(name)}/produce", api.chance.randbytes(size), idempotency(api, key))


@case(PRODUCE, body_limit=PRODUCE_BODY, partition=Range(1023, 0, minimum=-1), storage=STORAGE)
def record_in_a_partition(api, partition, storage):
    return Request(f"/broker/topics/{api.shared_topic(1024, storage=storage)}/produce?partition={partition}", b"v")


@case(PRODUCE, body_limit=PRODUCE_BODY, line=Range(8 * KIB, 100), head=Range(16 * KIB, 12 * KIB), headers=Range(64, 4))
def record_with_a_long_head(api, line, head, headers):
    target = f"/broker/topics/{api.shared_topic()}/produce?key="
    escaped, plain = divmod(line - len(f"POST {target} HTTP/1.1"), 3)  # a key has a lower limit than the line
    target += "%6b" * escaped + "k" * plain
    own = {f"Ayder-Header-{at}": "" for at in range(headers - len(all_headers(b"", {})))}
    used = line + 4 + sum(len(f"{name}: {value}\r\n") for name, value in all_headers(b"", own).items())
    own["Ayder-Header-0"] = "\xe9" * (head - used)  # Latin-1, which doubles in UTF-8
    return Request(target, b"", own)


@case(BATCH, body_limit=PRODUCE_BODY, records=Range(RECORDS), size=Range(PRODUCE_BODY, 64 * KIB), key=IDEMPOTENCY_KEY)
def lines_in_a_new_topic(api, records, size, key):
    lines = b"v\n" * (records - 1) + b"v"
    target = f"/broker/topics/{api.name()}/produce-ndjson"
    return Request(target, lines.ljust(size, b"v"), idempotency(api, key), verify=stores(records))


@case(BATCH, body_limit=PRODUCE_BODY, heavy=True, size=Range(PRODUCE_BODY, 64 * KIB), storage=STORAGE,
      form=OneOf("escapes", "utf-16", "array", "blank lines"))  # fmt: skip
def lines_that_are_converted(api, size, storage, form):
    if form == "escapes":
        body = (b'"' + rb"\u0000\n" * (size // 8 - 1) + b'"').ljust(size, b"\n")
    elif form == "utf-16":  # two bytes become three
        body = ("\ufeff" + "\u20ac" * ((size - 3) // 2) + "\n").encode("utf-16-le")
    elif form == "array":
        body = b"[\n" + b'{"a":1},\n' * 99 + b'{"a":"'
        body = body.ljust(size - 3, b"v") + b'"}]'
    else:
        body = b"v".ljust(size, b"\n")
    return Request(f"/broker/topics/{api.shared_topic(storage=storage)}/produce-ndjson", body, expands=form == "utf-16")


@case(PRODUCE, body_limit=PRODUCE_BODY, delay_ms=Range(TEN_YEARS_MS, minimum=0))
def delayed_record(api, delay_ms):
    return Request(f"/broker/topics/{api.shared_topic()}/produce?deliver_after_ms={delay_ms}", b"v")


def typed_record(key, headers, **fields):
    return {"value": "v", "key": "k" * key, "headers": {f"h{at}": "" for at in range(headers)}, **fields}


@case(BATCH, body_limit=PRODUCE_BODY, key=KEY, headers=HEADERS, timestamp=Range((1 << 53) - 1, 1, minimum=0),
      partition=Range(1023, 0), storage=STORAGE)  # fmt: skip
def typed_record_fields(api, key, headers, timestamp, partition, storage):
    """Put the record at the limits last, so that a rejection must also drop the valid record before it."""
    last = typed_record(key, headers, timestamp_ms=timestamp, partition=partition)
    target = f"/broker/topics/{api.shared_topic(1024, storage=storage)}/produce-ndjson"
    return Request(target, b'{"value":"first"}\n' + compact(last), TYPED, verify=stores(2))


@case(BATCH, body_limit=PRODUCE_BODY, heavy=True, records=Range(RECORDS, 1000), key=KEY, headers=HEADERS,
      partitions=OneOf(1, 1024), storage=STORAGE, idempotency_key=IDEMPOTENCY_KEY)  # fmt: skip
def many_typed_records(api, records, key, headers, partitions, storage, idempotency_key):
    """Send as many of the records as fit in the body."""
    count = min(records, PRODUCE_BODY // (len(compact(typed_record(key, headers, partition=1023))) + 1))
    body = b"\n".join(compact(typed_record(key, headers, partition=at % partitions)) for at in range(count))
    target = f"/broker/topics/{api.shared_topic(partitions, storage=storage)}/produce-ndjson"
    if records > RECORDS:
        body += b'\n{"value":""}' * (records - count)
    return Request(target, body, TYPED | idempotency(api, idempotency_key), verify=stores(count))


@case(BATCH, body_limit=PRODUCE_BODY, headers=Range(64), header_name=Range(255, 2), header_value=Range(65_535))
def typed_record_with_a_long_header(api, headers, header_name, header_value):
    body = compact({"value": "", "headers": {str(at).ljust(header_name, "n"): "v" * header_value for at in range(headers)}})
    return Request(f"/broker/topics/{api.shared_topic()}/produce-ndjson", body, TYPED, verify=stores(1))


@case(BATCH, TRANSACTION, body_limit=PRODUCE_BODY, levels=Range(900, 5))
def nested_json(api, levels):
    """The depth limit includes the levels of the request that enclose the value."""
    topic = api.shared_topic()
    if api.route == BATCH:
        body = b'{"json":%b}' % (b"[" * (levels - 1) + b"]" * (levels - 1))
        return Request(f"/broker/topics/{topic}/produce-ndjson", body, TYPED)
    value = b"[" * (levels - 4) + b"]" * (levels - 4)
    return Request("/broker/transaction", b'{"operations":[{"produce":{"topic":"%b","json":%b}}]}' % (topic.encode(), value))


def csv_request(api, rows, columns, name, cell, storage="sealed"):
    header = ",".join(f"c{at}".ljust(name, "q") for at in range(columns))
    body = "\n".join([header, *[",".join(["x", *[cell] * (columns - 1)])] * rows]).encode()
    expands = rows * columns * (name + 6 * len(cell) + 8) > PRODUCE_BODY
    target = f"/broker/topics/{api.shared_topic(storage=storage)}/produce-ndjson?format=csv"
    return Request(target, body, expands=expands, verify=stores(rows))


@case(BATCH, body_limit=PRODUCE_BODY, rows=Range(RECORDS))
def csv_rows(api, rows):
    return csv_request(api, rows, 2, 2, "1")


@case(BATCH, body_limit=PRODUCE_BODY, stored=OneOf(7 * MIB, 17 * MIB, 2048 * MIB))
def csv_with_long_column_names(api, stored):
    """Every record repeats the column names, so a small body expands to ``stored`` bytes."""
    return csv_request(api, 2000, 16, stored // 32_000, "")


@case(BATCH, body_limit=PRODUCE_BODY, heavy=True, rows=OneOf(100, 10_000), columns=OneOf(4, 40, 400), name=OneOf(4, 100, 4000),
      cell=OneOf("", "1", "\x01" * 8, "true"), storage=STORAGE)  # fmt: skip
def csv_that_expands(api, rows, columns, name, cell, storage):
    return csv_request(api, rows, columns, name, cell, storage)


# -- the KV store ---------------------------------------------------------------------------------------------------
@case("PUT /kv/{ns}/{key*}", "POST /kv/{ns}/{key*}", body_limit=KV_BODY, size=Range(KV_BODY), names=Range(511, 200),
      namespace=Range(NAME, 8), ttl_ms=Range(TEN_YEARS_MS, 0), key=IDEMPOTENCY_KEY)  # fmt: skip
def kv_put(api, size, names, namespace, ttl_ms, key):
    ttl_ms = ttl_ms and max(ttl_ms, 86_400_000)  # an expiry would change the revision during a later probe
    target = f"/kv/{'n' * namespace}/{quote(bytes([0xFF]) * (names - namespace))}?ttl_ms={ttl_ms}"
    return Request(target, api.chance.randbytes(size), idempotency(api, key), watch=(f"/kv/{'n' * namespace}",))


@case("DELETE /kv/{ns}/{key*}", names=Range(511, 200), namespace=Range(NAME, 8), key=IDEMPOTENCY_KEY)
def kv_delete(api, names, namespace, key):
    target = f"/kv/{'n' * namespace}/{quote(bytes([0xFF]) * (names - namespace))}"
    api.send("PUT", target, b"v")
    return Request(target, b"", idempotency(api, key), watch=(f"/kv/{'n' * namespace}",))


# -- transactions ---------------------------------------------------------------------------------------------------
@case(TRANSACTION, body_limit=PRODUCE_BODY, key=KEY, headers=HEADERS, value=Range(KV_BODY), names=Range(511, 20),
      ttl_ms=Range(TEN_YEARS_MS, 0), group=Range(NAME, 8), idempotency_key=IDEMPOTENCY_KEY)  # fmt: skip
def transaction_fields(api, key, headers, value, names, ttl_ms, group, idempotency_key):
    topic = api.shared_topic(records=1)
    encoded = base64.b64encode(api.chance.randbytes(value)).decode()
    operations = [
        {"produce": typed_record(key, headers, topic=topic)},
        {"put": {"namespace": "n", "key": "k" * (names - 1), "value_b64": encoded, "ttl_ms": ttl_ms and max(ttl_ms, 86_400_000)}},
        {"commit": {"topic": topic, "group": api.name(group), "partition": 0, "offset": 0}},
    ]
    return Request("/broker/transaction", {"operations": operations}, idempotency(api, idempotency_key), watch=("/kv/n",))


@case(TRANSACTION, body_limit=PRODUCE_BODY, operations=Range(OPERATIONS, minimum=1))
def transaction_of_records(api, operations):
    topic = api.shared_topic()
    body = {"operations": [{"produce": {"topic": topic, "value": ""}}] * operations}
    return Request("/broker/transaction", body, verify=appends(api, topic, operations))


@case(TRANSACTION, body_limit=PRODUCE_BODY, heavy=True, operations=Range(OPERATIONS, OPERATIONS), idempotency_key=OneOf(0, 512),
      kind=OneOf("produce", "put", "delete", "commit"), size=OneOf(1, 700))  # fmt: skip
def transaction_of_many_operations(api, operations, idempotency_key, kind, size):
    topic, group = api.shared_topic(1024, records=1), api.name(min(size + 8, NAME - 1))
    make = {
        "produce": lambda at: {"topic": topic, "partition": at % 1024, "value": "v" * size},
        "put": lambda at: {"namespace": "many", "key": str(at), "value": "v" * size},
        "delete": lambda at: {"namespace": "many", "key": str(at).ljust(min(size, 500), "k")},
        "commit": lambda at: {"topic": topic, "group": f"{group}{at // 1024}", "partition": at % 1024, "offset": 0},
    }[kind]
    body = {"operations": [{kind: make(at)} for at in range(operations)]}
    return Request("/broker/transaction", body, idempotency(api, idempotency_key), watch=("/kv/many",))


@case(TRANSACTION, body_limit=PRODUCE_BODY, heavy=True, cursors=OneOf(1, 9, 500, 5000), group=OneOf(8, NAME),
      idempotency_key=OneOf(0, 512))  # fmt: skip
def transaction_of_cursors(api, cursors, group, idempotency_key):
    """Each cursor stands for a commit in each of 1024 partitions."""
    topic = api.shared_topic(1024, records=1)
    cursor = api.get(f"/broker/topics/{topic}/records?limit=10000")["next_cursor"]
    operations = [{"commit": {"topic": topic, "group": api.name(group), "cursor": cursor}} for _ in range(cursors)]
    return Request("/broker/transaction", {"operations": operations}, idempotency(api, idempotency_key), expands=cursors > 9)


@case(TRANSACTION, body_limit=PRODUCE_BODY, expected=Range(INT64, 1, minimum=0))
def transaction_with_a_large_version(api, expected):
    """The condition fails for every version except 0, which also counts as a rejection."""
    body = {"operations": [{"put": {"namespace": "n", "key": api.name(), "value": "", "cas": expected}}]}
    return Request("/broker/transaction", body, beyond=expected != 0, watch=("/kv/n",))
