"""Neither ayder nor a library logs a token, a ticket or a webhook's secret, at any level (guarantee H-11)."""

import hashlib
import json
import subprocess
import sys

import attrs
import pytest
import trio

from tests.support.http2 import connected
from tests.support.server import Server, by_hypercorn_alone, by_serve
from tests.support.waiting import HANG_S

pytestmark = pytest.mark.slow
MARK = "must-stay-secret"
TOKEN = f"token-{MARK}"
HOOK_SECRET = f"hook-{MARK}"
AUTH = {"authorization": f"Bearer {TOKEN}"}
PRODUCE = "/broker/topics/t/produce"

REVIEWED_LIBRARIES = {
    "asyncio": "only imported",
    "concurrent": "exceptions in callbacks",
    "hpack": "every HTTP/2 header, so set_up_logging silences it",
    "trio": "failures of accept(), instruments and asynchronous generators",
}
"""The libraries that have loggers once a node's modules are imported, and what they log."""
LIST_LOGGERS = "import logging, ayder.http.asgi; print(*logging.root.manager.loggerDict)"

LOG_EVERYTHING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"named": {"format": "%(name)s %(message)s"}},
    "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "named"}},
    "root": {"level": "DEBUG", "handlers": ["stderr"]},
    "loggers": {name: {"level": "DEBUG"} for name in REVIEWED_LIBRARIES},
}

REQUESTS = [
    (PRODUCE, AUTH, 200),
    (PRODUCE, {"authorization": f"Bearer wrong-{MARK}"}, 401),
    (f"/hooks/url/{HOOK_SECRET}", {}, 200),
    (f"/hooks/url/wrong-{MARK}", {}, 401),
    ("/hooks/token", {"x-secret": HOOK_SECRET}, 200),
    (PRODUCE, AUTH | {"x-evicts-the-header-table": "x" * 4000}, 200),
]
MISTAKES = [
    (f"/hooks/misspelt/{HOOK_SECRET}", {}),
    (f"//hooks/url/{HOOK_SECRET}/", {}),
    (f"/%68ooks/url/{HOOK_SECRET}", {}),
    (f"/hooks/url/{HOOK_SECRET}#fragment", {}),
    (f"http://127.0.0.1/hooks/url/{HOOK_SECRET}", {}),
    (f"{PRODUCE}?ticket={MARK}", {}),
    (f"{PRODUCE}?%74icket={MARK}", {}),
    (PRODUCE, {"authorization": f"Bearer {TOKEN} "}),
    (PRODUCE, {"authorization": f"Bearer {TOKEN}\x01"}),
    (PRODUCE, AUTH | {"x-too-large": "x" * 70_000}),
]
"""Requests whose errors, in a parser or in the node, could quote a secret."""


def hypercorn_with(*flags):
    return attrs.evolve(by_hypercorn_alone, command=lambda *arguments: [*by_hypercorn_alone.command(*arguments), *flags])


@pytest.fixture(params=["serve", "access log", "log configuration"])
def launch(request, tmp_path):
    if request.param == "serve":
        return by_serve
    if request.param == "access log":
        return hypercorn_with("--log-level", "debug", "--access-logfile", "-", "--access-logformat", "%(r)s %(R)s %(Uq)s %(q)s")
    path = tmp_path / "logging.json"
    path.write_text(json.dumps(LOG_EVERYTHING))
    return hypercorn_with("--log-config", f"json:{path}")


def settings_with_secrets(directory):
    secret_file = directory / "secret"
    secret_file.write_text(HOOK_SECRET)
    common = {"topic": "t", "secret_files": [str(secret_file)]}
    hooks = [common | {"name": "url", "scheme": "url"}, common | {"name": "token", "scheme": "token", "header": "x-secret"}]
    token = {"name": "tester", "sha256": hashlib.sha256(TOKEN.encode()).hexdigest(), "scopes": ["*"]}
    return {"auth__insecure_dev": "false", "auth__tokens": json.dumps([token]), "webhooks__in": json.dumps(hooks)}


async def post_over_http1(port, target, headers):
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(f"POST {target} HTTP/1.1\r\nHost: localhost\r\n{lines}Content-Length: 1\r\n\r\n1".encode())
        with trio.fail_after(HANG_S):
            return int((await stream.receive_some()).split()[1])


async def post_over_http2(port, target, headers):
    async with connected(await trio.open_tcp_stream("127.0.0.1", port)) as client:
        return (await client.call("POST", target, b"1", headers)).status


async def test_the_debug_log_has_no_secret(tmp_path, launch):
    with Server(tmp_path, launch, logging__level="debug", http__workers=0, **settings_with_secrets(tmp_path)) as server:
        server.start()
        for post in (post_over_http1, post_over_http2):
            for target, headers, status in REQUESTS:
                assert await post(server.port, target, headers) == status
            for target, headers in MISTAKES:
                await post(server.port, target, headers)
        assert server.terminate() == 0

    # hpack also logs whole header blocks, in which Huffman coding would hide a secret from this search.
    lines = (server.stdout + server.stderr).splitlines()
    assert [line for line in lines if MARK in line or "hpack." in line] == []


def test_every_library_that_logs_has_been_reviewed():
    """If this fails, read what the new library logs. If that can include a URL or a header, silence it in ``logs.py``."""
    names = subprocess.check_output([sys.executable, "-c", LIST_LOGGERS], text=True).split()
    libraries = {name.partition(".")[0] for name in names} - {"ayder"}
    assert "hpack" in libraries
    assert libraries <= REVIEWED_LIBRARIES.keys()
