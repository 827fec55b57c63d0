"""Sends requests with a given set of scopes to a new node, and records each status, error code and missing scope."""

import json
import tempfile
from pathlib import Path

import trio

from tests.support.in_process import running, scoped_tokens
from tests.support.sqs import Sqs


def run(cases):
    return [trio.run(_run_case, case) for case in cases]


def _settings(case, secret_file):
    scopes = json.dumps(case["scopes"].split(","))
    return f"""
[auth]
anonymous_scopes = {scopes if case["is_anonymous"] else []}
{scoped_tokens(user=case["scopes"])}
[[sqs.credentials]]
access_key_id = "operator"
secret_file = "{secret_file}"
[[sqs.credentials]]
access_key_id = "user"
secret_file = "{secret_file}"
scopes = {scopes}
"""


async def _run_case(case):
    with tempfile.TemporaryDirectory() as directory:
        secret_file = Path(directory, "secret")
        secret_file.write_text("secret")
        async with running(_settings(case, secret_file), storage__log="aof", storage__data_dir=f"{directory}/data") as operator:
            for request in case["setup"]:
                await operator.call(*request, ok=200)
            for fields in case["sqs_setup"]:
                await Sqs(operator, ("operator", "secret")).ok("CreateQueue", **fields)

            outcomes = [await _call_sqs(operator, *request) for request in case["sqs_requests"]]
            user = operator.holding("" if case["is_anonymous"] else "user")
            return outcomes + [await _call(user, request) for request in case["requests"]]


async def _call(client, request):
    response = await client.ask(*request)
    error = json.loads(response.body) if response.status >= 400 else {}
    return request, response.status, error.get("error"), error.get("scope")


async def _call_sqs(client, operation, fields):
    reply = await Sqs(client, ("user", "secret")).request(operation, fields)
    scope = reply.json()["message"] if reply.status == 403 else None
    return (operation, fields), reply.status, reply.json().get("__type"), scope
