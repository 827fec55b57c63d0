"""The manual of the HTTP API is complete: it has every route, error code, metric and parameter of the code, and nothing else."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from ayder.config.settings import settings
from ayder.http.errors import STATUS
from ayder.http.router import Route
from ayder.http.routes import table
from ayder.model.errors import ErrorCode, Outcome
from ayder.node.metrics import COUNTERS, GAUGES
from tests.support.in_process import Client, running
from tests.system.docs.pages import FIRST, SUBJECTS, anchors, examples, text_of

FIRST_PAGE = text_of(FIRST)
PAGES = {name: text_of(name) for name in SUBJECTS}
PAYLOADS = text_of("guides/stream-processing.md").partition("\n## Payloads\n")[2].partition("\n## ")[0]
"""The fields of ``decode``, which queries, joins and continuous queries refer to."""
MANUAL = "\n".join((FIRST_PAGE, *PAGES.values()))


_CALL = re.compile(r'^(?:## |(?:\| )?<a id="[\w-]+"></a>)`([A-Z]+ /\S*)`', re.MULTILINE)
"""Where a call is described: its heading, or its row of a table or a line that can be linked to."""
PLACES = {call: name for name, text in PAGES.items() for call in _CALL.findall(text)}
"""The page of each call."""


def test_every_route_is_described_once_and_nothing_else() -> None:
    described = [call for text in PAGES.values() for call in _CALL.findall(text)]
    assert sorted(described) == sorted(f"{route.method} {route.template}" for route in table())


def test_the_first_page_leads_to_every_call() -> None:
    links = re.findall(r"\[`([A-Z]+ /\S*)`\]\(([\w./-]+\.md)#", FIRST_PAGE)
    assert {call: os.path.normpath(f"reference/http/{target}") for call, target in links} == PLACES


OLD_ANCHORS = """
the-http-api what-an-acknowledgement-promises rules-for-every-call tokens-and-scopes limits-of-a-connection in-a-cluster
errors topics post-brokertopics get-brokertopics get-brokertopicstopic delete-brokertopicstopic put-brokertopicstopicschema
delete-brokertopicstopicschema produce post-brokertopicstopicproduce idempotency-keys post-brokertopicstopicproduce-ndjson
consume get-brokertopicstopicpartitionrecords binary-pages tail get-brokerconsumetopicgrouppartition groups post-brokercommit
get-brokergroups get-brokergroupsgroup rocket-topics queries-and-joins post-brokerquery post-brokerjoin keys-and-values
put-kvnskey post-kvnskey get-kvnskey delete-kvnskey get-kvns get-kv writes-that-are-sent-again continuous-queries
put-streamsname get-streams get-streamsname post-streamsnamepause post-streamsnameresume delete-streamsname schemas
put-schemasname get-schemas get-schemasname get-schemasnameversions get-schemasnameversionsversion get-schemasidsid
post-schemasnamecheck delete-schemasname retention post-brokerdelete-before post-brokerretention operations get-health
get-ready get-adminsealedstatus post-adminsealedgc post-admincompact post-adminsealedrelease post-adminsnapshot
get-adminbackup get-hamembership post-hamembershipchange post-hatransfer get-openapijson get-console get-consolefile metrics
get-metrics get-metrics_ha
"""
"""Those of the time when the whole API was on the first page: links to them are out in the world."""


def test_old_anchors_resolve_on_the_first_page() -> None:
    old = set(OLD_ANCHORS.split())
    assert len(old) == 76
    assert old - anchors(FIRST_PAGE) == set()


def test_the_tables_of_errors_are_the_one_in_the_code() -> None:
    page = PAGES["reference/errors.md"]
    found = []
    for outcome in Outcome:
        (part,) = re.findall(rf"^`outcome` is `{outcome.value}`.*?(?=^#|\Z)", page, re.MULTILINE | re.DOTALL)
        found += [(*row, outcome) for row in re.findall(r"^\| (\d{3}) \| `(\w+)` \|", part, re.MULTILINE)]
    assert sorted(found, key=str) == sorted(((str(STATUS[code]), code.wire, code.outcome) for code in ErrorCode), key=str)


async def test_every_parameter_and_field_of_the_contract_is_described() -> None:
    """What OpenAPI lists of queries and request bodies stands in the section of its call."""
    async with running() as client:
        document = await client.get("/openapi.json")
    missing = []
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            described = section(method.upper(), path) + shared_section(path)
            names = [one["name"] for one in operation.get("parameters", []) if one["in"] == "query"]
            names += fields_of(document, operation)
            missing += [f"{method} {path}: {name}" for name in names if name not in re.findall(r"\w+", described)]
    assert missing == []


def fields_of(document: Any, operation: Any) -> list[str]:
    """The fields of a JSON request body, those of objects within it too."""
    found: list[str] = []
    seen: set[str] = set()

    def walk(schema: Any) -> None:
        if "$ref" in schema and schema["$ref"] not in seen:  # a condition may hold conditions
            seen.add(schema["$ref"])
            walk(document["components"]["schemas"][schema["$ref"].rpartition("/")[2]])
        for name, part in schema.get("properties", {}).items():
            found.append(name)
            walk(part)
        for part in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), *([schema["items"]] if "items" in schema else ())):
            walk(part)

    for content in operation.get("requestBody", {}).get("content", {}).values():
        walk(content.get("schema", {}))
    return found


def section(method: str, template: str) -> str:
    """What its page says of a call: the section under its heading, or its line."""
    call = template_of(method, template)
    (found,) = [one for one in _CALL.finditer(PAGES[PLACES[call]]) if one[1] == call]
    text = PAGES[PLACES[call]][found.end() :]
    return text.partition("\n## " if found[0].startswith("#") else "\n")[0]


def introduction(method: str, template: str) -> str:
    """What its page says of all its calls."""
    return PAGES[PLACES[template_of(method, template)]].partition("\n## ")[0]


def template_of(method: str, path: str) -> str:
    """As the pages name it. The rest of a path, ``{key*}``, is a parameter like any other in OpenAPI."""
    return f"{method} {path}".replace("{key}", "{key*}")


def shared_section(path: str) -> str:
    """The section that another one refers to for its parameters."""
    match path:
        case "/broker/consume/{topic}/{group}/{partition}" | "/broker/topics/{topic}/records":
            return section("GET", "/broker/topics/{topic}/{partition}/records")
        case "/broker/topics/{topic}/produce-ndjson":
            return section("POST", "/broker/topics/{topic}/produce")
        case "/kv/{ns}/{key}":
            return section("PUT", path)
        case "/broker/query" | "/broker/join":
            return section("POST", "/broker/query") + introduction("POST", path) + PAYLOADS
        case "/streams/{name}":
            return section("POST", "/broker/query") + section("POST", "/broker/join") + PAYLOADS
        case "/schemas/{name}/check":
            return section("PUT", "/schemas/{name}")
        case _ if path.startswith("/schemas"):
            return introduction("GET", path)
    return ""


async def test_every_metric_is_described_and_every_described_one_exists() -> None:
    async with running() as client:
        await client.produce("orders", b"one")
        text = (await client.call("GET", "/metrics", ok=200)).body.decode()
    exported = {name for name in re.findall(r"^# TYPE (\w+) ", text, re.MULTILINE) if not name.startswith("process_")}
    known = exported | GAUGES.keys() | {f"{name}_total" for name in COUNTERS}
    described = set(re.findall(r"\b((?:ayder|ramforge)_[a-z_]*[a-z])(?=[`{])", PAGES["reference/metrics.md"]))
    assert described == known


async def test_the_decoder_reads_every_kind_of_page(tmp_path: Path) -> None:
    (block,) = [example for example in examples(PAGES["guides/consuming.md"]) if example.language == "python"]
    async with running() as client:
        await client.produce("t", b"zero", b"one", b"two two", b"three")  # stored with the line feeds between
        await client.post("/broker/topics/t/produce?partition=0&key=k%00", b"four\nlines")
        typed = (
            b'{"value":"five","key":"aa","headers":{"a":"b"}}\n{"value":"six","key":"k","timestamp_ms":7,"headers":{"c":"d"}}\n'
        )
        typed += b'{"value":"seven","key":"zz"}'
        content_type = {b"content-type": b"application/vnd.ayder.records+ndjson"}
        await client.call("POST", "/broker/topics/t/produce-ndjson?partition=0", typed, headers=content_type, ok=200)
        for offset in range(7):
            expected, page = await _both_formats(client, f"/broker/topics/t/0/records?offset={offset}&limit=3")
            (tmp_path / "page.bin").write_bytes(page)
            printed = subprocess.run([sys.executable, "-c", block.code], cwd=tmp_path, capture_output=True, text=True, check=True)
            assert printed.stdout.splitlines() == expected


async def _both_formats(client: Client, target: str) -> tuple[list[str], bytes]:
    """What the decoder has to print, from JSON; and the binary page."""
    messages = (await client.get(f"{target}&encoding=b64"))["messages"]
    binary = await client.call("GET", target, headers={b"accept": b"application/octet-stream"}, ok=200)

    def plain(text: str) -> bytes:
        return msgspec.json.decode(f'"{text}"', type=bytes)

    lines = [f"{one['offset']} {plain(one.get('key_b64', ''))!r} {plain(one['value_b64'])!r}" for one in messages]
    return lines, binary.body


@pytest.mark.parametrize("route", table(), ids=lambda route: f"{route.method} {route.template}")
def test_each_call_says_who_may_make_it(route: Route) -> None:
    said = {
        "admin": "Scope `admin`",
        "produce": "Scope `produce:{topic}`",
        "consume": "Scope `consume:{topic}`",
        "describe": "may see",
        "kv": "Scope `kv:{ns}`",
        "transact": "the scope of its single call",
        "schemas": "Scope `schemas:",
    }
    text = " ".join(section(route.method, route.template).split())
    if not re.search(r"Scope `|may see|Public", text):  # then it is that of all calls of the page
        text = " ".join(introduction(route.method, route.template).split())
    assert (said[route.scope.action] if route.scope else "Public") in text


DEFAULTS = [
    ("http.max_request_line_bytes", "request line 4 KiB"),
    ("http.max_head_bytes", "head 16 KiB"),
    ("http.max_headers", "64 headers"),
    ("http.head_timeout_ms", "5 s to send the head"),
    ("http.body_min_bytes_per_second", "a body must bring 1 KiB/s"),
    ("http.body_grace_ms", "after the first 5 s"),
    ("http.body_timeout_ms", "60 s to send the body"),
    ("http.idle_timeout_ms", "30 s of silence between requests"),
    ("http.write_stall_timeout_ms", "10 s without taking a byte of an answer"),
    ("http.max_pipelined_requests", "16 pipelined requests waiting for an answer"),
    ("http.max_long_poll_ms", "more than 60000"),
    ("http.max_stream_subscribers", "At most 2000 streams"),
    ("http.max_produce_body_bytes", "take up to 8 MiB"),
    ("http.max_control_body_bytes", "every other call 64 KiB"),
    ("kv.max_value_bytes", "a value of a key 1 MiB"),
    ("http.default_produce_timeout_ms", "default 5000"),
    ("topics.default_partitions", "default 8 for a new topic"),
    ("topics.idempotency_window_entries", "newest 16,384 keys"),
    ("topics.idempotency_window_ms", "at most 7 days of log time"),
    ("topics.max_batch_records", "At most 10,000 records"),
    ("topics.max_headers_per_record", "at most 64 [`topics.max_headers_per_record`]"),
    ("topics.max_idempotency_key_bytes", "≤ 512 bytes"),
    ("topics.max_key_bytes", "≤ 4 KiB"),
    ("topics.retention_check_ms", "every 100 ms"),
]
UNITS = {"KiB": 1024, "MiB": 1024**2, "s": 1000, "days": 24 * 3600 * 1000}


@pytest.mark.parametrize(("setting", "phrase"), DEFAULTS)
def test_limits_on_the_page_are_the_defaults(setting: str, phrase: str) -> None:
    number, unit = re.findall(r"([\d,]+) ?([A-Za-z]*)", phrase)[0]
    defaults = {f"{section}.{attribute.name}": attribute.default for section, attribute in settings()}
    assert int(number.replace(",", "")) * UNITS.get(unit, 1) == defaults[setting]
    assert phrase in " ".join(MANUAL.split())
