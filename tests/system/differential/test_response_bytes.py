"""This checkout responds to ``conversation.py`` with the same statuses, headers and bytes as the newest release."""

import json
import re

import pytest

from ayder.http.router import Router
from ayder.http.routes import table
from tests.support.releases import NEWEST, ROOT, released_source
from tests.system.differential.conversation import SCRIPT
from tests.system.differential.runner import run_in

pytestmark = pytest.mark.slow

VARYING = {
    "": "topic_id topic_ids epoch next_cursor sealed_bytes sealed_bytes_after",
    "timing=1": "queue_us server_us produce_us sync_wait_us",
    "GET /streams/": "rules",
    "/tickets": "url ticket",
    "/ha/membership$": "state_hash",
    "/metrics/history": "append_p50_ms append_p99_ms bytes_out log_bytes",
    "/admin/checkup": "release free_bytes free_inodes busiest_share current newest wanted used_bytes restart_bytes other"
    " state_hashes resources",
    "/admin/feature-level": "feature_level previous_level",
    "/admin/snapshot": "bytes ms",
}
"""For the requests that match each pattern, the fields whose values depend on chance, the machine or the release."""
VARYING_HEADERS = {b"ayder-release", b"ayder-feature-level"}
CHANGED = {
    "/metrics/history": "bytes_in",  # a redriven job has a further header
    "/admin/checkup": "record_caches",
    "/broker/erase": "id",  # the first erasure is preceded by the entry that begins owners
}
"""Like ``VARYING``, for values that this release changes."""
ADDED = {"GET /ha/nodes": "healthy", "GET /broker/topics/": "has_bytes is_avro"}
"""The same for fields that the newest release does not have."""
ADDED_HEADERS = {b"ayder-instance"}
REMOVED = {"assignment=": "assigned"}
"""The same for fields that only the newest release has."""
NEW_ROUTES = ["/broker/erase/outputs"]
"""Patterns for the requests that the newest release has no route for."""
REJECTED = []
"""Patterns for the requests that now get 400, and that the newest release accepted."""


def comparable(exchange):
    """Return an exchange as text, without the added and removed fields, and with only the type of each varying value."""
    body = exchange.body.decode()
    for name in _fields_for(exchange, ADDED) + _fields_for(exchange, REMOVED):
        body = _replaced(body, f',"{name}":', lambda _value: "")
    for name in _fields_for(exchange, VARYING) + _fields_for(exchange, CHANGED):
        body = _replaced(body, f'"{name}":', lambda value, name=name: f'"{name}":{type(value).__name__}')
    headers = {name: value for name, value in exchange.headers.items() if name not in VARYING_HEADERS | ADDED_HEADERS}
    return f"{exchange.request}\n{exchange.status} {headers}\n{body}"


def _replaced(body, prefix, replacement):
    """Replace each occurrence of ``prefix``, and the JSON value after it, with ``replacement(value)``."""
    before, found, rest = body.partition(prefix)
    if not found:
        return body
    value, end = json.JSONDecoder().raw_decode(rest)
    return before + replacement(value) + _replaced(rest[end:], prefix, replacement)


def _matches(exchange, patterns):
    return any(re.search(pattern, exchange.request) for pattern in patterns)


def _fields_for(exchange, fields_by_pattern):
    return [
        name for pattern, names in fields_by_pattern.items() if re.search(pattern, exchange.request) for name in names.split()
    ]


@pytest.fixture(scope="module")
def exchanges(tmp_path_factory):
    (conversation,) = run_in(ROOT, "conversation", [SCRIPT], tmp_path_factory.mktemp("main") / "steps.pickle")
    return conversation


def test_the_responses_equal_those_of_the_newest_release(exchanges, tmp_path):
    source = released_source(NEWEST, tmp_path, ("ayder", "tests/support/in_process.py"))
    (released,) = run_in(source, "conversation", [SCRIPT], tmp_path / "steps.pickle")

    reports = []
    for expected, actual in zip(released, exchanges, strict=True):
        if _matches(actual, REJECTED):
            assert actual.status == 400, actual
        elif _matches(actual, NEW_ROUTES):
            assert expected.status in (400, 404, 405), expected  # another route may match its path
        elif comparable(expected) != comparable(actual):
            reports.append(f"release: {comparable(expected)}\n   main: {comparable(actual)}")
    if reports:
        pytest.fail("\n\n".join(reports), pytrace=False)


def test_every_json_endpoint_succeeds_in_the_conversation(exchanges):
    router = Router(table())
    succeeded = set()
    for exchange in exchanges:
        method, target = exchange.request.split()[:2]
        if exchange.status == 200:
            succeeded.add(router.match(method, target.partition("?")[0].encode()).route)

    missing = [route for route in router.routes if route.response is not None and route not in succeeded]
    assert [(route.method, route.template) for route in missing] == [("POST", "/hooks/{name}")], "that one needs a signature"
