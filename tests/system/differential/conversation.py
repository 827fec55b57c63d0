"""One scripted conversation with every JSON endpoint, sent to a node in this process, in virtual time.

It has no generated cases, and ``test_response_bytes.py`` compares its responses exactly. Each line of the script is a method, a
target and an optional body. ``<NAME>`` stands for the latest text that a response had in a field of that name.
"""

import re
import runpy
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

from tests.support.virtual_time import VirtualTime
from tests.support.waiting import HANG_S

SCRIPT = r"""
GET /health
GET /ready
POST /broker/topics {"name":"t","partitions":2}
POST /broker/topics {"name":"t","partitions":2}
POST /broker/topics {"name":"t","partitions":3}
POST /broker/topics {"name":"r","partitions":1,"storage":"rocket"}
POST /broker/topics {"nme":"t"}
POST /broker/topics/t/produce?partition=0&key=a {"n":1,"at":1000}
POST /broker/topics/t/produce?partition=0&key=b&idempotency_key=i&receipt=true&timing=1 {"n":2,"at":2000}
POST /broker/topics/t/produce?partition=0&key=b&idempotency_key=i {"n":2,"at":2000}
POST /broker/topics/t/produce?partition=1&ack=leader&durable=1&forward=1 {"n":3,"at":3000}
POST /broker/topics/t/produce?partiton=1 x
POST /broker/topics/t/produce?timeout_ms=3600001 x
POST /broker/topics/t/produce-ndjson?partition=1 {"n":4,"at":4000}\n{"n":"five"}\nsix
POST /broker/topics/t/produce-ndjson?format=records {"value":"7","partition":0,"headers":{"h":"v"}}\n{"value":"8","partition":1}
POST /broker/topics/r/produce x
POST /broker/topics/r/produce-ndjson?format=JSON 1\n2
GET /broker/topics/t/0/records
GET /broker/topics/t/0/records?encoding=B64&consistency=local&limit=0&offset=-1
GET /broker/topics/t/0/records?key=a&limit=99999999999999999999999
GET /broker/topics/t/0/records?offset=99
GET /broker/topics/t/0/records?consistency=strong
GET /broker/topics/r/0/records?offset=&wait_ms=
GET /broker/consume/t/g/1?limit=2
GET /broker/topics/t/records?limit=3&from=earliest
GET /broker/topics/t/export?metadata=1&partition=0
GET /broker/topics/t/export?format=xml
POST /tickets {"url":"/broker/topics/t/records"}
POST /broker/commit {"topic":"t","group":"g","partition":0,"offset":1}
POST /broker/commit [{"topic":"t","group":"g","partition":0,"offset":0},{"topic":"t","group":"g","partition":1,"offset":5}]
POST /broker/commit {"topic":"r","group":"g","partition":0,"offset":3}
POST /broker/commit [{"topic":"r","group":"g","partition":0,"next_offset":1}]
POST /broker/commit {"topic":"t","group":"c","cursor":"<next_cursor>"}
GET /broker/groups?limit=1
GET /broker/groups?topic=t&after=c
GET /broker/groups/g
GET /broker/groups/none
POST /broker/groups/g/reset {"topic":"t","to":"earliest","partition":-1}
DELETE /broker/groups/g {}
POST /broker/query?consistency=local {"source":{"topic":"t","partitions":"all"},"aggregate":{"group_by":["n"]},"explain":true}
POST /broker/query {"source":{"topic":"t","partition":1,"limit":1,"group":"c"}}
POST /broker/query?dry_run=1 {"query":"t | where n > 1 | limit 2"}
POST /broker/query {"query":"t | where n > 1 | limit 2"}
POST /broker/join?consistency=local {JOIN,"explain":true,"emit":{"left_fields":["n"]}}
POST /broker/join {JOIN,"emit":{"max_rows":1}}
PUT /kv/app/a/b?ttl_ms=600000&receipt=1&idempotency_key=k v
POST /kv/app/%ff?cas=0 v
PUT /kv/app/a/b?cas=7 v
PUT /kv/app/a/b?cas= v
PUT /kv/app/a/b?ttl=5 v
GET /kv/app/a/b
GET /kv/app/a/b/meta?consistency=local
GET /kv/app/a/b/meta?raw_key=true
GET /kv/app?values=1&limit=1
GET /kv/app?after_b64=YS9i&consistency=local
GET /kv
DELETE /kv/app/a/b
DELETE /kv/app/a/b
GET /kv/app?watch=1&since=0
GET /kv/app/a/b?watch=1&since=0&limit=1
POST /broker/transaction?receipt=1 {"operations":[OPERATIONS],"idempotency_key":"once"}
POST /broker/transaction {"operations":[OPERATIONS],"idempotency_key":"once"}
POST /broker/topics {"name":"jobs","partitions":1}
POST /broker/topics/jobs/produce-ndjson 0\n1\n2\n3\n4\n5\n6
POST /broker/topics/jobs/produce?key=k&deliver_after_ms=600000 7
PUT /broker/queue/jobs/plain {}
PUT /broker/queue/jobs/q {"max_attempts":2}
PUT /broker/queue/jobs/q {"dead_letter":"dead","backoff_ms":[600000]}
PATCH /broker/queue/jobs/q {"max_attempts":4,"order":null}
POST /broker/queue/jobs/q/receive?limit=1&worker=w
POST /broker/queue/jobs/q/extend {"receipts":["<receipt>"],"lease_ms":600000}
GET /broker/queue/jobs/q?states=true
GET /broker/queue/jobs/q/jobs/0/0
POST /broker/queue/jobs/q/ack {"receipts":["<receipt>"]}
POST /broker/queue/jobs/q/ack {"receipts":["<receipt>"]}
POST /broker/queue/jobs/q/receive?limit=1&encoding=b64
POST /broker/queue/jobs/q/nack {"receipts":["<receipt>"],"reason":"failed"}
POST /broker/queue/jobs/q/receive?limit=1
POST /broker/queue/jobs/q/dead-letter {"receipts":["<receipt>"],"reason":"hopeless"}
POST /broker/queue/jobs/q/receive?limit=1
POST /broker/queue/jobs/q/release {"receipts":["<receipt>"]}
GET /broker/queue/jobs/q
GET /broker/queue/jobs/q/jobs
GET /broker/queue/jobs/q/jobs?state=dead
GET /broker/queue/jobs/q/jobs/0/0
GET /broker/queue/jobs/q/jobs/0/1
GET /broker/queue/jobs/q/jobs/0/2
POST /broker/queue/jobs/q/pause
POST /broker/queue/jobs/q/receive
GET /broker/queues?states=1&topic=jobs
GET /broker/queues?problems=1
POST /broker/queue/jobs/q/resume
POST /broker/queue/jobs/q/run-now {"jobs":[{"partition":0,"offset":1},{"partition":0,"offset":99}]}
POST /broker/queue/jobs/q/redrive {"jobs":[{"partition":0,"offset":2},{"partition":0,"offset":5}]}
POST /broker/queue/jobs/q/discard {"all":true}
POST /broker/queue/jobs/q/cancel {"jobs":[{"partition":0,"offset":0},{"partition":0,"offset":6}]}
POST /broker/queue/jobs/q/purge
PUT /broker/queue/jobs/p {"order":"partition"}
POST /broker/queue/jobs/p/receive?limit=1&worker=w
GET /broker/queue/jobs/p
POST /hooks/hidden/a-long-secret-that-is-part-of-the-url {"event":1}
POST /hooks/hidden {"event":2}
GET /broker/webhooks
PUT /schedules/s {"topic":"t","value_b64":"/w==","key":"k","cron":"@yearly"}
PUT /schedules/e {"topic":"t","value":"v","every_ms":3600000,"partition":1,"headers":{"h":"v"}}
GET /schedules?limit=1
GET /schedules/s
POST /schedules/s/pause
POST /schedules/s/resume
POST /schedules/e/run
DELETE /schedules/s
PUT /schemas/order {"type":"avro","schema":"\"string\""}
PUT /schemas/order {"type":"avro","schema":"\"int\""}
GET /schemas?consistency=local
GET /schemas/order
GET /schemas/order/versions
GET /schemas/order/versions/1
GET /schemas/ids/1?consistency=local
POST /schemas/order/check {"type":"avro","schema":"\"int\""}
PUT /broker/topics/t {"partitions":3}
PUT /broker/topics/t/schema {"name":"order"}
POST /broker/topics/t/encode "tea"
POST /broker/topics/t/decode {"values_b64":["InRlYSI=","/w=="]}
GET /broker/topics/t/value-type
POST /broker/retention {"topic":"t","ttl_ms":86400000,"keep_unfinished":true}
GET /broker/topics?sizes=1
GET /broker/topics?after=jobs&limit=-5
GET /broker/topics/t
GET /broker/topics/r
DELETE /broker/topics/t/schema
GET /broker/topics/t
DELETE /schemas/order?version=1
DELETE /schemas/order
POST /broker/delete-before {"topic":"t","partition":0,"before_offset":1}
GET /broker/topics/t/records?group=c&limit=1
DELETE /broker/topics/t
GET /ha/membership
GET /ha/nodes
POST /ha/transfer {"node_id":"node-1"}
POST /ha/membership/promote {"node_id":"node-1"}
POST /ha/membership/promote {"node_ids":["node-1"]}
GET /metrics/history
GET /admin/checkup
GET /admin/sealed/status
PUT /schemas/word {"type":"avro","schema":"\"string\""}
POST /broker/topics {"name":"words"}
PUT /broker/topics/words/schema {"name":"word"}
POST /broker/topics/words/encode-batch {"values_b64":["InRlYSI="]}
POST /admin/sealed/gc
POST /admin/sealed/release
POST /admin/compact
POST /admin/clock/confirm
POST /admin/feature-level/raise
POST /admin/snapshot
POST /broker/erase?encoding=hex {"keys":["k"],"topics":"*"}
PUT /broker/queue/jobs/q/limits {"concurrency":2}
PUT /broker/queue/jobs/q/filter {"key_prefix":"k"}
POST /broker/queue/jobs/q/hold {"for_ms":1000}
DELETE /broker/queue/jobs/q
GET /broker/records?topics=jobs,none.*&limit=1
PUT /broker/groups/shared/members/m {"topics":"jobs"}
GET /broker/records?topics=jobs&group=shared&assignment=none
POST /broker/commit {"topic":"jobs","group":"shared","partition":0,"offset":0,"member":"m@1.1.1"}
POST /broker/transaction {"operations":[{"commit":{"topic":"jobs","group":"shared","partition":0,"offset":0,"member":"m@1.1.1"}}]}
GET /broker/groups/shared
DELETE /broker/groups/shared/members/m
POST /broker/groups/retrying/start {"topics":"jobs"}
PUT /broker/groups/retrying/topics/jobs {"dead_letter":"jobs.failed"}
POST /broker/transaction {"operations":[{"commit":{"topic":"jobs","group":"retrying","partition":0,"offset":0,FAILURE}}]}
DELETE /broker/groups/retrying/topics/jobs
POST /broker/topics {"name":"events","partitions":2}
POST /broker/topics/events/produce-ndjson?partition=1 {"n":1}\n{"n":2}\nthree
PUT /streams/s?dry_run=1 {"source":{"topic":"events","partitions":"all"},"into":{"topic":"out"}}
PUT /streams/s {"source":{"topic":"events","partitions":"all"},"into":{"topic":"out"}}
PUT /streams/s {"source":{"topic":"events","partitions":"all"},"into":{"topic":"out"}}
GET /streams
GET /streams/s?consistency=local
POST /streams/s/pause
POST /streams/s/resume?skip_lost=1
DELETE /streams/s
POST /broker/erase {"keys":["k"],"topics":["jobs"]}
GET /broker/erase/<id>
GET /broker/erase/outputs
PUT /broker/erase/outputs {"topic":"jobs","person":[]}
POST /broker/topics/events/produce?unknown=1 x
POST /broker/topics/events/produce-ndjson?format=xml x
GET /broker/topics/events/0/records?encoding=hex
DELETE /broker/topics/events {"unknown":1}
"""
_ABBREVIATIONS = {
    "JOIN": '"left":{"topic":"t","partition":0},"right":{"topic":"t","partitions":"all"},'
    '"on":{"left_key":"n","right_key":"n"},"join":{"type":"full"}',
    "OPERATIONS": '{"produce":{"topic":"t","value":"9","partition":0}},{"put":{"namespace":"n","key":"k","value":"v"}},'
    '{"delete":{"namespace":"n","key":"gone"}},{"commit":{"topic":"t","group":"g","partition":0,"offset":2}}',
    "FAILURE": '"dead_letter":{"attempts":5,"reason":"ValueError"}',
    r"\n": "\n",
}
_CONFIG = """
auth.insecure_dev = true
[[webhooks.in]]
name = "hidden"
topic = "jobs"
scheme = "url"
secret_files = ["{directory}/secret"]
"""
_FIELD = re.compile(r'"(\w+)":"?([\w-]+)')


class Exchange(NamedTuple):
    request: str
    """The line of the script."""
    status: int
    headers: dict[bytes, bytes]
    body: bytes


def run(scripts):
    clock = VirtualTime(pytest.MonkeyPatch())
    clock.rate_while_threads_run = 1e-9
    clock.lockstep_s = clock.patience_s = HANG_S  # a slow thread could otherwise change the number of log entries

    def now_ns(*_clock_id):
        return round((1_800_000_000 + clock.current_time()) * 1000) * 1_000_000

    # The node's modules bind these functions when they are imported. Each release has its own helper that starts a node.
    time.monotonic_ns = time.time_ns = time.clock_gettime_ns = now_ns
    running = runpy.run_path("tests/support/in_process.py")["running"]

    async def run_script(script):
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "secret").write_text("a-long-secret-that-is-part-of-the-url")
            config = _CONFIG.format(directory=directory)
            async with running(config, storage__log="aof", storage__data_dir=f"{directory}/data") as client:
                fields = {}
                return [await _send(client, line, fields) for line in script.strip().splitlines()]

    return [trio.run(run_script, script, clock=clock) for script in scripts]


async def _send(client, line, fields):
    text = re.sub(r"<(\w+)>", lambda match: fields[match[1]], line)
    for short, full in _ABBREVIATIONS.items():
        text = text.replace(short, full)
    method, _, rest = text.partition(" ")
    target, _, body = rest.partition(" ")

    sent_at = trio.current_time()
    reply = await client.call(method, target, body.encode())
    fields.update(_FIELD.findall(reply.body.decode()))
    await trio.sleep_until(sent_at + 0.25)  # lets background tasks finish, and keeps the clocks of the releases equal
    return Exchange(line, reply.status, reply.headers, reply.body)
