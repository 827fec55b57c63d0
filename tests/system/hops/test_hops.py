"""No way into, through or out of ayder loses a key, a deletion, a trace or the order silently. ``table.py`` has the rows."""

from __future__ import annotations

import json
import re

import pytest

from ayder.client import Client, Invalid
from tests.cli.conftest import cli  # noqa: F401
from tests.http.webhooks.hooks import SECRET, URL_SECRET, secret_file
from tests.support.server import Server
from tests.support.waiting import wait_for
from tests.system.hops.scene import CHANGES, TRACE, UPDATES, Scene, Sink, messages, receiving
from tests.system.hops.table import HANDLER_FAILED, HOPS

pytestmark = [pytest.mark.slow, pytest.mark.all_cases]

MENTIONS = {
    "key": "without a key",
    "deletion": "empty tombstones|tombstones were skipped|ignores the header ayder-tombstone|erased tombstone|JSON value",
    "valued": "tombstones .*as live|erased tombstone",
    "trace": "trace context",
    "order": "out of order|after a newer one",
}
"""For each column, the words of a warning that reports its loss."""
ABOUT_FAILURES = re.compile(f"dead-letters most|{HANDLER_FAILED}")
"""Matches the warnings about the failures that a hop causes in order to get dead letters."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("hops")
    sink = Sink()
    inbound = {"scheme": "url", "secret_files": [secret_file(directory, "in", URL_SECRET)], "keep_headers": ["traceparent"]}
    outbound = {"group": "sink", "key_header": "X-Key", "secret_files": [secret_file(directory, "out", SECRET)]}
    keys = {"in_hook": ["id"], "in_hook_updates": ["id"], "in_hook_with_parameter": []}
    sent = [hop.name for hop in HOPS if hop.name.startswith("out_hook")]
    with receiving(sink.respond) as url:
        settings = {
            "auth__insecure_dev": "true",
            "webhooks__in": json.dumps([{"name": name, "topic": name, "key_fields": keys[name], **inbound} for name in keys]),
            "webhooks__out": json.dumps([{"topic": name, "url": f"{url}/{name}", **outbound} for name in sent]),
            "storage__segment_bytes": 64 << 20,
            "storage__segment_blocks": 32_768,
        }
        with Server(directory, logging__level="info", **settings) as server, Client(server.start(), token="dev") as ayder:
            for name in sent:
                ayder.topic(name).create()
                ayder.api("PATCH", f"/broker/queue/{name}/sink", {})
                ayder.api("POST", f"/broker/queue/{name}/sink/pause")
            yield server.url, ayder, sink


@pytest.fixture
def run(node, cli, tmp_path, monkeypatch, caplog):  # noqa: F811
    """Return a function that runs a hop, and returns what has arrived and the warnings."""
    url, ayder, sink = node
    monkeypatch.setenv("AYDER_URL", url)

    def run(hop, topic, changes):
        scene = Scene(url, ayder, sink, topic, changes, tmp_path, cli)
        ayder.topic(topic).create()
        if not hop.name.startswith("in_"):
            ayder.topic(topic).send_batch(messages(changes))
        arrived = hop.run(scene)
        logged = [message for message in caplog.messages if message not in scene.warnings]
        return arrived, [warning for warning in scene.warnings + logged if not ABOUT_FAILURES.search(warning)]

    return run


def kept_columns(arrived):
    updates = [(change, json.loads(change.value)) for change in arrived if not change.is_deletion and '"n"' in change.value]
    of_ann = [change for change, row in updates if row["id"] == "ann"]
    numbers = [int(json.loads(change.value)["n"]) for change in of_ann]
    deleted = [change.key for change in arrived if change.is_deletion]
    assert of_ann, "no update has arrived"
    return {
        "key": all(change.key == row["id"] for change, row in updates),
        "deletion": "bob" in deleted,
        "valued": "cyd" in deleted,
        "trace": all(change.headers.get("traceparent") == TRACE for change in of_ann),
        "order": numbers == sorted(numbers) and numbers[-1] == len(UPDATES) - 1,
    }


@pytest.mark.parametrize("hop", HOPS, ids=lambda hop: hop.name)
def test_each_column_is_kept_or_warned_of_once(run, hop):
    arrived, warnings = run(hop, hop.name, CHANGES)
    kept = kept_columns(arrived)
    assert [column for column in MENTIONS if not kept[column] and column not in hop.lacks] == hop.warns
    for column in hop.warns:
        assert len([warning for warning in warnings if re.search(MENTIONS[column], warning)]) == 1, (column, warnings)
    if not hop.warns:
        assert warnings == []


@pytest.mark.parametrize("hop", [hop for hop in HOPS if "deletion" in hop.warns], ids=lambda hop: hop.name)
def test_a_hop_that_is_given_nothing_to_lose_has_no_warning(run, hop):
    _, warnings = run(hop, f"{hop.name}_updates", [change._replace(headers={}) for change in UPDATES])
    assert warnings == []


COPYING = [hop for hop in HOPS if re.fullmatch("through_(filter|transform|pipeline)(_.*)?", hop.name)]


@pytest.mark.parametrize("second", [None, "query", "pipeline"])
@pytest.mark.parametrize("hop", COPYING, ids=lambda hop: hop.name)
def test_no_chain_leaves_a_deleted_row_in_a_table_by_record_key(run, node, hop, second):
    """The hop's output goes to a table, directly or through a ``second`` hop by record key. Either works, or is refused."""
    _, ayder, _ = node
    name = f"{hop.name}_{second}".lower()
    run(hop, name, CHANGES)
    output = f"{name}.out"

    def build_table():
        source = output if second is None else f"{name}.next"
        if second == "query":
            ayder.api(
                "PUT", f"/streams/{source}", {"source": {"topic": output}, "into": {"topic": source, "by_record_key": True}}
            )
            wait_for(lambda: ayder.api("GET", f"/streams/{source}").json()["lag"] == 0)
        elif second == "pipeline":
            ayder.sql_into(f'from "{output}"', into=source, group=source, by_record_key=True, follow=False)
        ayder.kv(f"{name}.rows").keep_latest(source)
        wait_for(lambda: ayder.api("GET", f"/streams/{name}.rows").json()["lag"] == 0)

    if "deletion" in hop.warns:
        with pytest.raises(Invalid, match=r"by_record_key.*skip_tombstones"):
            build_table()
    else:
        build_table()
        assert [entry.key for entry in ayder.kv(f"{name}.rows").items()] == ["ann"]


def test_an_export_with_metadata_is_not_taken_for_records(node):
    """Its values are decoded, so producing it would change them. An error loses nothing silently."""
    _, ayder, _ = node
    ayder.topic("exported").send_batch(messages(CHANGES))
    exported = ayder.api("GET", "/broker/topics/exported/export", parameters={"metadata": 1}).body
    with pytest.raises(Invalid):
        ayder.api("POST", "/broker/topics/imported/produce-ndjson", exported, parameters={"format": "records"})
