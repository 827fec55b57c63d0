"""The same operations through HTTP, Python, JavaScript and the command line, as the manual tells each user to do them.

Durations are in seconds. A client that has no call for an operation sends the request of ``Http`` through its own ``api``.
"""

import json
import urllib.error
import urllib.request
from base64 import b64decode
from urllib.parse import quote, urlencode

from ayder.client import Message
from tests.support.waiting import HANG_S


def given(**fields):
    return {name: value for name, value in fields.items() if value is not None}


def ms(seconds):
    return None if seconds is None else round(seconds * 1000)


class Http:
    def __init__(self, url):
        self._url = url

    def api(self, method, path, body=None, headers=()):
        data = None if body is None else (body if isinstance(body, str) else json.dumps(body)).encode()
        request = urllib.request.Request(self._url + path, data, {"Authorization": "Bearer dev", **dict(headers)}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=HANG_S) as response:
                return response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                raise AssertionError(error.read()) from None

    def send(self, topic, value, key=None, headers=None, delay=None, priority=None, idempotency_key=None):
        query = urlencode(given(deliver_after_ms=ms(delay), priority=priority, idempotency_key=idempotency_key))
        if key is None and headers is None:
            self.api("POST", f"/broker/topics/{topic}/produce?{query}", value)
        else:
            record = given(value=value, key=key, headers=headers)
            self.api("POST", f"/broker/topics/{topic}/produce-ndjson?format=records&{query}", record)

    def send_batch(self, topic, values):
        self.api("POST", f"/broker/topics/{topic}/produce-ndjson", "\n".join(values))

    def read(self, topics, **selection):
        return [message["value"] for message in self._page(topics=topics, **selection)["messages"]]

    def _page(self, **parameters):
        return json.loads(self.api("GET", f"/broker/records?limit=10000&{urlencode(parameters, safe='*,:')}"))

    def consume(self, topics, group, _count):
        heartbeat = json.loads(self.api("PUT", f"/broker/groups/{group}/members/m", {"topics": topics}))
        page = self._page(topics=topics, group=group, assignment=heartbeat["assignment"])
        self.api("POST", "/broker/commit", {"group": group, "cursor": page["next_cursor"], "member": heartbeat["member"]})
        return [message["value"] for message in page["messages"]]

    def work(self, topic, group, lease, attempts, backoff):
        path = f"/broker/queue/{topic}/{group}"
        self.api("PUT", path, {"max_attempts": attempts, "backoff_ms": [ms(backoff)], "dead_letter": f"{topic}.dead"})
        (job,) = json.loads(self.api("POST", f"{path}/receive?worker=w&lease_ms={ms(lease)}"))["messages"]
        self.api("POST", f"{path}/ack", {"receipts": [job["receipt"]]})
        return [job["value"]]

    def put(self, namespace, key, value, ttl=None):
        self.api("PUT", f"/kv/{namespace}/{quote(key)}?{urlencode(given(ttl_ms=ms(ttl)))}", value)

    def get(self, namespace, key):
        return b64decode(json.loads(self.api("GET", f"/kv/{namespace}/{quote(key)}"))["value"]).decode()

    def create(self, topic, **settings):
        self.api("POST", "/broker/topics", {"name": topic, **settings})

    def limit(self, topic, group, concurrency, rate, period, burst):
        limits = {"concurrency": concurrency, "rate": rate, "period_ms": ms(period), "burst": burst}
        self.api("PUT", f"/broker/queue/{topic}/{group}/limits", limits)

    def hold(self, topic, group, seconds):
        self.api("POST", f"/broker/queue/{topic}/{group}/hold", {"for_ms": ms(seconds)})

    def filter(self, topic, group, key_prefix, header):
        self.api("PUT", f"/broker/queue/{topic}/{group}/filter", {"key_prefix": key_prefix, "header": header})

    def dead_letter(self, topic, group, offsets, reason):
        jobs = [{"partition": 0, "offset": offset} for offset in offsets]
        self.api("POST", f"/broker/queue/{topic}/{group}/dead-letter", {"jobs": jobs, "reason": reason})

    def erase(self, topic, keys, stored):
        listed = [{"namespace": topic, "key": key} for key in stored]
        self.api("POST", "/broker/erase", {"topics": [topic], "keys": keys, "stored": listed})

    def schedule(self, name, topic, value, every):
        self.api("PUT", f"/schedules/{name}", {"topic": topic, "value": value, "every_ms": ms(every)})

    def transact(self, topic, values):
        self.api("POST", "/broker/transaction", {"operations": [{"produce": {"topic": topic, "value": each}} for each in values]})


class Python(Http):
    def __init__(self, client):
        self._client = client

    def api(self, method, path, body=None):
        return self._client.api(method, path, body).body.decode()

    def send(self, topic, value, **fields):
        self._client.topic(topic).send(value, **fields)

    def send_batch(self, topic, values):
        self._client.topic(topic).send_batch([Message(value) for value in values])

    def read(self, topics, **selection):
        return [record.text for record in self._client.topic(topics).read(**selection)]

    def consume(self, topics, group, _count):
        values = []
        self._client.group(group).consume(topics, lambda record: values.append(record.text), idle_timeout=0)
        return values

    def work(self, topic, group, lease, attempts, backoff):
        values = []
        queue = self._client.queue(topic, group)
        queue.configure(max_attempts=attempts, backoff=[backoff], dead_letter=f"{topic}.dead")
        queue.run(lambda job: values.append(job.text), lease=lease, follow=False)
        return values

    def put(self, namespace, key, value, ttl=None):
        self._client.kv(namespace).put(key, value, ttl=ttl)

    def get(self, namespace, key):
        return self._client.kv(namespace).get(key).text

    def create(self, topic, **settings):
        self._client.topic(topic).create(**settings)

    def limit(self, topic, group, **limits):
        self._client.queue(topic, group).limit(**limits)

    def hold(self, topic, group, seconds):
        self._client.queue(topic, group).hold(seconds)

    def filter(self, topic, group, **selection):
        self._client.queue(topic, group).filter(**selection)

    def dead_letter(self, topic, group, offsets, reason):
        self._client.queue(topic, group).dead_letter(*[(0, offset) for offset in offsets], reason=reason)

    def erase(self, topic, keys, stored):
        self._client.erase(keys, topics=[topic], stored={topic: stored})

    def schedule(self, name, topic, value, every):
        self._client.schedule(name).put(topic, value, every=every)

    def transact(self, topic, values):
        with self._client.transaction() as changes:
            for value in values:
                changes.send(topic, value)


class JavaScript(Http):
    """Calls a process that runs ``client_driver.mjs``."""

    def __init__(self, process):
        self._process = process

    def _call(self, *words):
        print(json.dumps(words), file=self._process.stdin, flush=True)
        outcome = json.loads(self._process.stdout.readline())
        assert "error" not in outcome, outcome["error"]
        return outcome.get("result")

    def api(self, method, path, body=None):
        return self._call("api", method, path, body)

    def send(self, topic, value, delay=None, idempotency_key=None, **fields):
        self._call("send", topic, value, given(delayMs=ms(delay), idempotencyKey=idempotency_key, **fields))

    def send_batch(self, topic, values):
        self._call("sendBatch", topic, values)

    def read(self, topics, key_prefix=None, **selection):
        return self._call("read", topics, given(keyPrefix=key_prefix, **selection))

    def consume(self, topics, group, count, **selection):
        return self._call("consume", topics, group, count, selection)

    def work(self, topic, group, lease, attempts, backoff):
        options = {"leaseMs": ms(lease), "maxAttempts": attempts, "backoffMs": [ms(backoff)], "deadLetter": f"{topic}.dead"}
        return self._call("work", topic, group, options)

    def put(self, namespace, key, value, ttl=None):
        self._call("put", namespace, key, value, given(ttlMs=ms(ttl)))

    def get(self, namespace, key):
        return self._call("get", namespace, key)


def flags(**options):
    return [f"--{name.replace('_', '-')}={value}" for name, value in given(**options).items()]


def duration(seconds):
    return None if seconds is None else f"{ms(seconds)}ms"


class CommandLine(Http):
    def __init__(self, cli):
        self._cli = cli

    def _run(self, *words, stdin=""):
        result = self._cli(*words, stdin=stdin.encode())
        assert result.code == 0, result.err[:1000]
        return result

    def api(self, method, path, body=None):
        if body is None:
            return self._run("api", method, path).out.decode()
        return self._run("api", method, path, "-d", "@-", stdin=body if isinstance(body, str) else json.dumps(body)).out.decode()

    def send(self, topic, value, headers=None, delay=None, idempotency_key=None, **fields):
        if idempotency_key is not None:
            super().send(topic, value, idempotency_key=idempotency_key)
            return
        named = [f"--header={name}={text}" for name, text in (headers or {}).items()]
        self._run("produce", topic, *named, *flags(delay=duration(delay), **fields), stdin=value + "\n")

    def send_batch(self, topic, values):
        self._run("produce", topic, *flags(batch=len(values)), stdin="\n".join(values))

    def read(self, topics, **selection):
        return self._run("consume", topics, "--format=%v\\n", *flags(**selection)).lines

    def consume(self, topics, group, _count):
        return self._run("consume", topics, "--format=%v\\n", "--share", *flags(group=group, idle_timeout="1ms")).lines

    def work(self, topic, group, lease, attempts, backoff):
        settings = flags(attempts=attempts, backoff=duration(backoff), dead_letter=f"{topic}.dead")
        self._run("queue", "set", topic, group, *settings)
        self._run("work", topic, group, "--drain", *flags(lease=duration(lease)), "--", "grep", "-qx", "job")
        return ["job"]

    def put(self, namespace, key, value, ttl=None):
        self._run("kv", "put", f"{namespace}/{key}", *flags(ttl=duration(ttl)), stdin=value)

    def get(self, namespace, key):
        return self._run("kv", "get", f"{namespace}/{key}").out.decode()

    def create(self, topic, **settings):
        self._run("topic", "new", topic, *flags(**settings))

    def limit(self, topic, group, rate, period, **limits):
        self._run("queue", "limit", topic, group, *flags(rate=f"{rate}/{duration(period)}", **limits))

    def hold(self, topic, group, seconds):
        self._run("queue", "hold", topic, group, duration(seconds))

    def filter(self, topic, group, **selection):
        self._run("queue", "filter", topic, group, *flags(**selection))

    def dead_letter(self, topic, group, offsets, reason):
        self._run("queue", "dead-letter", topic, group, *[f"0:{offset}" for offset in offsets], *flags(reason=reason))

    def erase(self, topic, keys, stored):
        self._run("erase", *keys, *flags(topic=topic), *[f"--stored={topic}/{key}" for key in stored])

    def schedule(self, name, topic, value, every):
        self._run("schedule", "put", name, topic, value, *flags(every=duration(every)))
