"""Events that arrive through two inbound hooks and leave through an outbound hook, to a receiver that is sometimes down."""

import base64
import hmac
import json
from collections import Counter
from functools import partial

import trio

from tests.support.ports import free_ports
from tests.system.aging import wire
from tests.system.aging.application import Feature
from tests.system.aging.nodes import ENTRY

QUEUE = "/broker/queue/events/notify"
RELOAD_S = 11
"""Twice the time within which a node must notice a changed file."""


class Webhooks(Feature):
    async def configure(self, nodes):
        self.sent, self.received, self.refusals = [], Counter(), 0
        (port,) = free_ports(1)
        await self.app.nursery.start(partial(trio.serve_tcp, partial(wire.serve, self.receive), port, host="127.0.0.1"))
        self.secret_file = nodes.directory / "webhook-secret"
        self.write_new_secret()
        both = f'topic = "events"\nsecret_files = ["{self.secret_file}"]\n'
        nodes.settings["auth.insecure_dev"] = "true"
        nodes.toml += f'[[webhooks.in]]\nname = "signed"\nscheme = "github"\n{both}'
        nodes.toml += f'[[webhooks.in]]\nname = "unsigned"\nscheme = "url"\n{both}'
        nodes.toml += f'[[webhooks.out]]\ngroup = "notify"\nurl = "http://127.0.0.1:{port}/"\n{both}'

    async def start(self):
        await self.api("POST", "/broker/topics", {"name": "events", "partitions": 2, "retention": {"max_bytes": 2000}})
        await self.api("PUT", QUEUE, {"order": "key", "backoff_ms": []})  # a backoff would wait for log time

    def steps(self):
        return {self.send_events: 4, self.restart_during_delivery: 0.3, self.rotate_the_secret: 0.3}

    def write_new_secret(self):
        self.secret = "whsec_" + base64.b64encode(b"secret %017d" % next(self.app.numbers)).decode()
        replacement = self.secret_file.with_suffix(".new")
        replacement.write_text(self.secret)
        replacement.replace(self.secret_file)

    async def rotate_the_secret(self):
        self.write_new_secret()
        await trio.sleep(RELOAD_S)
        await self.send_events()
        self.app.effects.add("credential_reload")

    def receive(self, body):
        if self.refusals:
            self.refusals -= 1
            return 503
        self.received[body] += 1
        return 200

    async def send_event(self):
        number = next(self.app.numbers)
        body = json.dumps({"event": number, "padding": "x" * 100}).encode()
        if len(self.sent) % 2:
            signature = hmac.new(self.secret.encode(), body, "sha256").hexdigest()
            path, headers = "/hooks/signed", {"x-hub-signature-256": f"sha256={signature}", "x-github-delivery": str(number)}
        else:
            reused_id = str(number % 3)
            path, headers = f"/hooks/unsigned/{self.secret}", {"ce-specversion": "1.0", "ce-source": "shop", "ce-id": reused_id}
        for is_duplicate in (False, True):
            response = await self.app.request("POST", path, body, node=ENTRY, headers=headers)
            assert response.status == 200 and response.json()["duplicate"] == is_duplicate, response
        self.sent.append(body)
        return body

    async def send_events(self):
        self.refusals = self.random.choice([0, 0, 2])
        for _ in range(self.random.randint(1, 5)):
            await self.send_event()
        await self.check()
        self.app.effects.add("webhooks")

    async def restart_during_delivery(self):
        self.refusals = self.random.choice([0, 1])
        body = await self.send_event()
        await self.app.restart()
        await self.wait_until_delivered()
        self.received[body] = min(self.received[body], 1)  # delivery is at least once

    async def wait_until_delivered(self):
        if self.sent:
            await self.app.wait_for(QUEUE, is_drained)

    async def check(self):
        await self.wait_until_delivered()
        assert self.received == Counter(self.sent), "events were lost, or delivered again"
        (hook,) = [one for one in (await self.api("GET", "/broker/webhooks"))["out"] if one["topic"] == "events"]
        assert hook["state"] in ("active", "no_topic", "standby"), hook


def is_drained(queue):
    return queue["ready"] == queue["in_flight"] == queue["delayed"] == 0
