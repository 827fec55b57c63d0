"""Cases for queues: settings, leases, dead letters and redrive."""

from __future__ import annotations

from tests.system.limits.cases_produce import typed_record
from tests.system.limits.generator import KIB, MIB, NAME, PRODUCE_BODY, OneOf, Range, Request, case

QUEUE = "/broker/queue/{topic}/{group}"
RECEIPTS = 10_000
YEAR_MS = 366 * 86_400_000
HOUR_MS = 3_600_000


def new_queue(api, topic, group=8, **settings):
    queue = f"/broker/queue/{topic}/{api.name(group)}"
    api.ok("PUT", queue, settings)
    return queue


def receive(api, queue, count):
    receipts = []
    while len(receipts) < count:
        limit = min(count - len(receipts), RECEIPTS)
        page = api.ok("POST", f"{queue}/receive?limit={limit}&lease_ms={HOUR_MS}&max_bytes={16 * MIB}&wait_ms=10000&worker=w")
        assert page["messages"], f"only {len(receipts)} of {count} records were delivered"
        receipts += [one["receipt"] for one in page["messages"]]
    return receipts


def leased(api, count, partitions=1):
    """Create a queue, and return it with the receipts of ``count`` leased records."""
    queue = new_queue(api, api.shared_topic(partitions, records=1 + (RECEIPTS if count > 9 else 9) // partitions))
    return queue, receive(api, queue, count)


@case(f"PUT {QUEUE}", f"PATCH {QUEUE}", group=Range(NAME, 8), attempts=Range(10_000, minimum=1), pauses=Range(100),
      pause_ms=Range(YEAR_MS, minimum=0), dead_letter=Range(NAME, 8), partitions=OneOf(1, 1024),
      order=OneOf("none", "key", "partition"))  # fmt: skip
def queue_settings(api, group, attempts, pauses, pause_ms, dead_letter, partitions, order):
    body = {"order": order, "max_attempts": attempts, "backoff_ms": [pause_ms] * pauses, "dead_letter": api.name(dead_letter)}
    return Request(f"/broker/queue/{api.shared_topic(partitions)}/{api.name(group)}", body)


@case(f"PUT {QUEUE}/limits", concurrency=Range(10_000, minimum=1), rate=Range(1_000_000, minimum=1),
      period_ms=Range(24 * HOUR_MS, minimum=1), burst=Range(1_000_000, minimum=1), partitions=OneOf(1, 1024))  # fmt: skip
def queue_limits(api, concurrency, rate, period_ms, burst, partitions):
    limits = {"concurrency": concurrency, "rate": rate, "period_ms": period_ms, "burst": burst}

    def verify(response):
        assert response["limits"] == limits

    return Request(f"/broker/queue/{api.shared_topic(partitions)}/{api.name()}/limits", limits, verify=verify)


@case(f"PUT {QUEUE}/filter", key_prefix=Range(KIB, minimum=1), values=Range(16, minimum=1), partitions=OneOf(1, 1024))
def queue_filter(api, key_prefix, values, partitions):
    conditions = {"key_prefix": "k" * key_prefix, "header": "type:" + ",".join(f"{number}*" for number in range(values))}

    def verify(response):
        assert response["filter"] == conditions

    return Request(f"/broker/queue/{api.shared_topic(partitions)}/{api.name()}/filter", conditions, verify=verify)


@case(f"POST {QUEUE}/receive", body_limit=PRODUCE_BODY, limit=Range(RECEIPTS, clamped=True), lease_ms=Range(YEAR_MS, HOUR_MS),
      worker=Range(NAME, 8), group=Range(NAME, 8), partitions=OneOf(1, 1024))  # fmt: skip
def receive_from_a_new_queue(api, limit, lease_ms, worker, group, partitions):
    topic = api.shared_topic(partitions, records=1 + RECEIPTS // partitions)

    def verify(response):
        assert 1 <= response["count"] <= min(limit, RECEIPTS)

    options = f"limit={limit}&lease_ms={lease_ms}&worker={api.name(worker)}&wait_ms=10000"
    return Request(f"/broker/queue/{topic}/{api.name(group)}/receive?{options}", {}, verify=verify)


def settles(field, count):
    def verify(response):
        assert (response[field], response["refused"]) == (count, [])

    return verify


@case(f"POST {QUEUE}/ack", body_limit=PRODUCE_BODY, receipts=Range(RECEIPTS, minimum=1))
def ack(api, receipts):
    queue, held = leased(api, receipts)
    return Request(f"{queue}/ack", {"receipts": held}, watch=(queue,), verify=settles("acked", receipts))


@case(f"POST {QUEUE}/nack", body_limit=PRODUCE_BODY, delay_ms=Range(YEAR_MS, HOUR_MS, minimum=0), reason=Range(1024))
def nack(api, delay_ms, reason):
    queue, held = leased(api, 1)
    body = {"receipts": held, "delay_ms": delay_ms, "reason": "\U0001f600" * reason}
    return Request(f"{queue}/nack", body, watch=(queue,), verify=settles("nacked", 1))


@case(f"POST {QUEUE}/release", body_limit=PRODUCE_BODY, receipts=Range(RECEIPTS), worker=Range(NAME, 8))
def release(api, receipts, worker):
    queue, held = leased(api, receipts)
    body = {"receipts": held, "worker": api.name(worker)}
    return Request(f"{queue}/release", body, watch=(queue,), verify=settles("released", receipts))


@case(f"POST {QUEUE}/extend", body_limit=PRODUCE_BODY, lease_ms=Range(YEAR_MS, HOUR_MS, minimum=1))
def extend(api, lease_ms):
    queue, held = leased(api, 1)
    return Request(f"{queue}/extend", {"receipts": held, "lease_ms": lease_ms}, watch=(queue,))


@case(*(f"POST {QUEUE}/{verb}" for verb in ("ack", "nack", "release", "extend", "receive")), "POST /broker/transaction",
      body_limit=PRODUCE_BODY, heavy=True, receipts=Range(RECEIPTS, RECEIPTS), partitions=OneOf(1, 1024))  # fmt: skip
def shuffled_receipts(api, receipts, partitions):
    """Receipts out of order cannot be stored as ranges."""
    queue, held = leased(api, receipts, partitions)
    api.chance.shuffle(held)
    verb = api.route.rpartition("/")[2]
    if verb == "transaction":
        return Request("/broker/transaction", in_transaction(queue, "ack", receipts=held), watch=(queue,))
    return Request(f"{queue}/{verb}", {"ack" if verb == "receive" else "receipts": held}, watch=(queue,))


def in_transaction(queue, verb, **fields):
    topic, group = queue.split("/")[-2:]
    return {"operations": [{verb: {"topic": topic, "group": group, **fields}}]}


@case(f"POST {QUEUE}/purge", partitions=OneOf(1, 1024), group=OneOf(8, NAME))
def purge(api, partitions, group):
    queue = new_queue(api, api.shared_topic(partitions, records=1), group)
    receive(api, queue, 1)
    return Request(f"{queue}/purge", {})


@case(f"DELETE {QUEUE}", partitions=OneOf(1, 1024), group=OneOf(8, NAME))
def delete_queue(api, partitions, group):
    queue = new_queue(api, api.shared_topic(partitions, records=1), group)
    receive(api, queue, 1)
    return Request(f"{queue}?force=1")


@case(f"POST {QUEUE}/pause", f"POST {QUEUE}/resume", partitions=OneOf(1, 1024))
def pause_or_resume(api, partitions):
    queue = new_queue(api, api.shared_topic(partitions, records=1))
    return Request(f"{queue}/{api.route.rpartition('/')[2]}", {})


@case(f"POST {QUEUE}/hold", partitions=OneOf(1, 1024))
def hold(api, partitions):
    queue = new_queue(api, api.shared_topic(partitions, records=1))
    return Request(f"{queue}/hold", {"for_ms": 3_600_000})


def first_jobs(count):
    return {"jobs": [{"partition": 0, "offset": offset} for offset in range(count)]}


@case(f"POST {QUEUE}/cancel", f"POST {QUEUE}/run-now", jobs=Range(1000, minimum=1))
def cancel_or_run_now(api, jobs):
    queue, action = new_queue(api, api.shared_topic(1, records=1 + RECEIPTS)), api.route.rpartition("/")[2]
    return Request(f"{queue}/{action}", first_jobs(jobs), verify=settles("cancelled" if action == "cancel" else "due", jobs))


def receive_for_the_last_time(api, queue, count):
    """The attempts are limited afterwards, because a last attempt is delivered alone."""
    held = receive(api, queue, count)
    api.ok("PATCH", queue, {"max_attempts": 1})
    return held


@case(f"POST {QUEUE}/dead-letter", f"POST {QUEUE}/discard", jobs=Range(1000, minimum=1))
def dead_letter_or_discard(api, jobs):
    queue = new_queue(api, api.shared_topic(1, records=1 + RECEIPTS), dead_letter=api.name())
    held = receive_for_the_last_time(api, queue, max(1, jobs))
    if api.route.endswith("/dead-letter"):
        return Request(f"{queue}/dead-letter", first_jobs(jobs), verify=settles("dead", jobs))
    api.ok("POST", f"{queue}/nack", {"receipts": held})
    return Request(f"{queue}/discard", first_jobs(jobs), verify=settles("discarded", jobs))


# -- dead letters ---------------------------------------------------------------------------------------------------
SHAPES = {
    "small": (2, 1, 1, 0),
    "full headers and key": (2, 1, 4 * KIB, 64),
    "several large": (5, 4 * MIB, 1, 0),
    "largest": (3, PRODUCE_BODY - 100, 1, 0),
    "many": (RECEIPTS, 1, 1, 0),
    "many with long keys": (RECEIPTS, 1, 4 * KIB, 8),
}
"""The record count, value size, key size and header count of each shape."""


def last_attempts(api, shape):
    """Create a queue with all records on their last attempt. Return (queue, topic, dead-letter topic, receipts)."""
    count, size, key, headers = SHAPES[shape]
    topic, dead = api.topic(name_length=NAME), api.name()
    api.fill(topic, [typed_record(key, headers, value="v" * size)] * count)
    queue = new_queue(api, topic, NAME, dead_letter=dead)
    return queue, topic, dead, receive_for_the_last_time(api, queue, count)


def dead_letter_request(api, shape, reason):
    queue, _, dead, held = last_attempts(api, shape)
    fields = {"receipts": held, "reason": "\U0001f600" * reason}

    def verify(_response):
        assert api.records_in(dead) == len(held)

    if api.route == "POST /broker/transaction":
        return Request(
            "/broker/transaction", in_transaction(queue, "nack", **fields), expands=True, watch=(queue,), verify=verify
        )
    return Request(f"{queue}/nack", fields, watch=(queue,), verify=verify)


@case(f"POST {QUEUE}/nack", "POST /broker/transaction", body_limit=PRODUCE_BODY,
      shape=OneOf("full headers and key"))  # fmt: skip
def dead_letters(api, shape):
    return dead_letter_request(api, shape, 1024)


@case(f"POST {QUEUE}/nack", "POST /broker/transaction", body_limit=PRODUCE_BODY, heavy=True,
      shape=OneOf("many", "several large", "largest", "many with long keys"), reason=OneOf(1024, 0))  # fmt: skip
def many_dead_letters(api, shape, reason):
    """Every dead letter gets the reason as a header."""
    return dead_letter_request(api, shape, reason)


def redrive_request(api, shape, body):
    queue, topic, _, held = last_attempts(api, shape)
    batch = max(1, MIB // (sum(SHAPES[shape][1:3]) + KIB))
    for at in range(0, len(held), batch):
        api.ok("POST", f"{queue}/nack", {"receipts": held[at : at + batch]})

    def verify(response):
        while response["more"]:
            response = api.ok("POST", f"{queue}/redrive", body)
        assert api.records_in(topic) == 2 * len(held)

    return Request(f"{queue}/redrive", body, watch=(queue,), verify=verify)


@case(f"POST {QUEUE}/redrive", limit=Range(10_000, 1000, minimum=1), conditions=Range(256))
def redrive(api, limit, conditions):
    return redrive_request(api, "small", {"limit": limit, "filter": [{"field": "key", "op": "exists"}] * conditions})


@case(f"POST {QUEUE}/redrive", heavy=True, shape=OneOf(*SHAPES))
def redrive_of_large_records(api, shape):
    return redrive_request(api, shape, {"limit": 10_000})
