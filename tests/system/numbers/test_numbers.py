"""Metrics, dashboard panels, the console, ``top`` and ``status`` agree with a known workload on three nodes.

Every metric that the leader exports, and every panel, needs an expected value here. Counts are exact. Times and memory sizes
have bounds, and the metrics of faults must be 0.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import defaultdict

import pytest

from ayder.client import Client
from ayder.model.commands import NEWEST_LEVEL
from tests.http.webhooks.hooks import SECRET, inline, secret_file
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.console.chromium import CHROMIUM, Browser
from tests.system.console.helpers import Node, go, sign_in
from tests.system.numbers import workload
from tests.system.numbers.prometheus import PANELS, PROMETHEUS, scraping

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROMETHEUS is None, reason="prometheus is not installed")]


def between(low, high):
    return pytest.approx((low + high) / 2, abs=(high - low) / 2 + 1e-9)


def scraped_index(index, nodes=1):
    """The leader appends a tick every few seconds, so a scrape may be a little behind the log."""
    return between(nodes * (index - 2), nodes * index)


class Including(dict):
    """Expected values, beside which there may be others."""


NODES = ("n1", "n2", "n3")
SECONDS, SOME, MEMORY = between(1e-6, 480), between(1, 1e7), between(1e7, 1e9)
RECORDS_OUT = {"orders": 30 + 5 + 7 + 100 + 100, "ticks": 12, "emails": 4, "events": 3, "tasks": 1, "trimmed": 1}
LAG = {
    "billing on orders": 70,
    "uncommitted on orders": 100,
    "billing on trimmed": 4,
    "idle on trimmed": 4,
    "mailer on emails": 5,
}
PRODUCES = 6
ZERO = """
    stderr_dropped_audit_lines_total stderr_dropped_lines_total
    aof_pending_writes sealed_queue_depth queue_bytes queues_full queues_stuck queues_misconfigured background_tasks_failing
    clock_corrections clock_uncounted_seconds cold_reads_total damaged_records http_answers_in_flight_bytes
    http_bodies_in_flight_bytes http_frontend_exits_total idempotency_excess_bytes log_packed_bytes packing_backlog_bytes
    packing_behind raft_damaged raft_joint raft_learners raft_role raft_peer_lag_entries raft_peer_queued_bytes
    raft_snapshots_failed_total raft_snapshots_installed_total raft_snapshots_installing raft_snapshots_pinned_index
    raft_snapshots_pinned_total raft_snapshots_received_bytes_total raft_snapshots_sent_bytes_total renewals_failing
    repair_fetched_bytes_total repaired_segments_total rocket_refused_total schedule_failures_total schedule_lateness_seconds
    schedule_missed_total schedules_failing scrub_damaged_files scrub_damages_total streams_dropping streams_failed
    webhook_failing background_failures_total raft_backlogs_overdue raft_hand_overs_total raft_leader_disk_slow
    raft_peer_backlog_seconds
"""


def url_of(cluster, name):
    return f"http://127.0.0.1:{cluster.client_ports[name]}"


def per_node(value, *suffixes):
    return {f"{name} {suffix}".strip(): value for name in NODES for suffix in suffixes or ("",)}


def settles(measure, expected):
    """Wait until two functions return equal dictionaries, because scrapes and pages lag behind the workload."""

    def differences():
        found, wanted = measure(), expected()
        for name in wanted if isinstance(wanted, Including) else found | wanted:
            value = found.get(name)
            if isinstance(wanted.get(name), Including):
                value = {key: (value or {}).get(key) for key in wanted[name]}
            if value != wanted.get(name):
                yield f"{name} is {found.get(name)}, not {wanted.get(name)}"

    wait_for(lambda: not list(differences()), lambda: "\n".join(differences()), interval=0.5)


def fired(cluster):
    """Return how many records the schedule produced before it was paused."""
    return cluster.client("n1").get("/broker/topics/reports")["partitions"][0]["high_watermark"]


def records_in(cluster):
    fixed = {"orders": 100, "trimmed": 10, "ticks": 12, "emails": 7, "emails.dead": 2, "events": 3, "tasks": 1}
    return fixed | {"reports": fired(cluster)}


def stored_bytes(cluster):
    """Return the size of the retained keys and values, and that of the KV keys, as the API lists them."""
    leader = cluster.client("n1")
    topics = leader.get("/broker/topics?sizes=1")["topics"]
    with Client(url_of(cluster, "n1"), token="dev") as client:
        sizes = [len(name + entry.key + entry.text) for name in ("flags", "counts") for entry in client.kv(name).items()]
    return sum(topic["bytes"] for topic in topics if topic["storage"] != "rocket"), sum(sizes)


def leader_metrics(prometheus):
    """Return each metric of the leader, summed over its labels. A histogram is represented by its count."""
    totals = defaultdict(float)
    for labels, value in prometheus.query('{__name__=~"ayder_.*",__name__!~".*_(bucket|sum)",cluster="shop",instance="n1"}'):
        totals[labels["__name__"].removeprefix("ayder_")] += value
    responses = ("http_responses_total", "http_route_requests_total", "http_request_duration_seconds_count")
    assert {totals.pop(name, 0) for name in responses} == {totals["http_requests_total"]}
    return totals


def expected_metrics(cluster):
    status, (payload, kv_bytes) = cluster.wait_agreed(), stored_bytes(cluster)
    index, segments = status.commit_index, cluster.nodes["n1"].segments
    return dict.fromkeys(ZERO.split(), 0) | {
        "ready": 1, "raft_term": status.term, "raft_voters": 3, "raft_peer_connected": 2, "feature_level": NEWEST_LEVEL,
        "raft_commit_index": scraped_index(index), "raft_applied_index": scraped_index(index),
        "raft_peer_match_index": scraped_index(index, nodes=2),
        "raft_peer_reachable": 2, "raft_peer_round_trip_seconds": SECONDS, "raft_peer_sync_seconds": SECONDS,
        "raft_sync_seconds": SECONDS,
        "raft_peer_sent_bytes_total": between(2 * payload, 1e7), "raft_peer_received_bytes_total": SOME,
        "tick_lateness_seconds": between(0, 5), "log_clock_behind_seconds": between(0, 1), "raft_stalled_seconds": between(0, 5),

        "log_first_index": 1, "log_last_index": scraped_index(index), "log_collectable_index": between(0, index),
        "log_payload_bytes": payload,
        "log_segments": len(segments), "aof_files_total": len(segments), "aof_generation": len(segments),
        "log_bytes": between(payload, sum(path.stat().st_size for path in segments)), "tail_cache_bytes": between(payload, 1e6),
        "fsync_duration_seconds_count": between(50, 2 * index), "block_bytes_count": between(50, index),
        "scrub_bytes_total": between(0, 1e7), "scrub_last_pass_seconds": between(0, time.time()),

        "http_requests_total": between(60, 1e4), "http_active_connections": between(4, 20), "stream_subscribers": 1,
        "http_frontend_cpu_seconds_total": SECONDS, "http_frontend_memory_bytes": MEMORY,
        "http_frontend_relayed_produces_total": between(0, PRODUCES + 3), "http_coalesced_produces_total": between(0, PRODUCES),
        "commit_latency_seconds_count": PRODUCES, "sealed_durable_latency_seconds_count": PRODUCES,

        "topics": 8, "partitions": 8, "known_groups": 7, "consumer_groups": 6, "groups_evicted_total": 0,
        "limit_use_ratio": between(0.01, 3), "produce_rejections_total": 1,
        "topic_records_in_total": sum(records_in(cluster).values()), "topic_bytes_in_total": between(payload, 4 * payload),
        "topic_records_out_total": sum(RECORDS_OUT.values()),
        "topic_bytes_out_total": SOME,
        "group_lag_records": sum(LAG.values()) + 1,  # the redrive group has one dead letter left
        "group_lag_seconds": SECONDS, "group_removed_records_total": 4,
        "group_members": 0, "group_unowned_partitions": 3,  # one for each topic of a group that is not a queue
        "queue_ready_records": 3 + 4 + 1, "queue_in_flight_records": 1, "queue_delayed_records": 1, "queue_paused": 1,
        "queue_acked_attempts_total": 5 + 1, "queue_failed_attempts_total": 3,  # the redrive group acknowledged one
        "queue_dead_records_total": 2, "queue_removed_records_total": 5,
        "queue_lag_seconds": SECONDS, "queue_lease_seconds": SECONDS, "queue_oldest_seconds": SECONDS,
        "rocket_epochs_total": 1, "rocket_memory_bytes": SOME, "rocket_memory_limit_bytes": 64 << 20,
        "memory_bytes": between(1e7, 1e10), "memory_restart_bytes": between(1e7, 1e10), "memory_limit_bytes": between(1e8, 1e14),
        "idempotency_memory_bytes": SOME, "idempotency_excess_limit_bytes": 32 << 20,

        "webhook_events_total": 4, "webhook_deliveries_total": 3, "schedules": 1, "schedule_occurrences_total": fired(cluster),
        "schemas": 1, "schema_versions": 2, "schema_mismatches_total": 1,
        "streams": 1, "streams_running": 1, "stream_records_total": 100, "stream_steps_total": between(1, 100),
        "stream_lag_records": 0, "stream_late_records_total": 0, "stream_partly_late_records_total": 0,

        "kv_user_keys": 30, "kv_user_bytes": kv_bytes, "kv_ttl_keys": 4, "kv_keys": between(30 + 2 * 25, 120),
        "kv_watchers": 2, "kv_changes_sent_total": 0, "kv_live_bytes": between(kv_bytes, 1e5), "kv_fill_ratio": between(0, 0.01),
        "kv_revision": cluster.client("n1").get("/kv/flags")["revision"], "kv_oldest_revision": 1,
        "kv_overlay_bytes": 0, "kv_expiry_lag_seconds": 0, "kv_history_bytes": SOME, "kv_stored_index": between(50, index),
    }  # fmt: skip


def expected_panels(cluster):
    status, (payload, kv_bytes) = cluster.wait_agreed(), stored_bytes(cluster)
    mailer, idle = "mailer on emails", "idle on trimmed"
    return {
        "Nodes up": per_node(1),
        "Leader": {"n1": 1},
        "Follower lag": {},
        "Role": {"n2": 1, "n3": 1},
        "Ready": per_node(1),
        "Term": per_node(status.term),
        "Commit and applied index": per_node(scraped_index(status.commit_index), "committed", "applied"),
        "Tick lateness": per_node(SECONDS),
        "Round-trip time": {f"{node} to {peer}": SECONDS for node in NODES for peer in NODES if peer != node},
        "Sync time": per_node(SECONDS),
        "Replication backlog": {},
        "Responses by class": Including({"n2 401": 1, "n2 4xx": 1, "n3 4xx": None}),
        "Requests by node": per_node(SOME),
        "Requests by route": Including({"n1 /broker/commit": 2, "n2 /broker/commit": 2, "n3 /broker/commit": None}),
        "Latency by route, p50": Including({"/broker/commit": SECONDS}),
        "Latency by route, p99": Including({"/broker/commit": SECONDS}),
        "Connections": per_node(between(1, 20), "connections") | {"n1 event streams": 1},
        "Write and sync of one append": per_node(SECONDS, "p50", "p99"),
        "Commit latency": dict.fromkeys(("n1 p50", "n1 p99", "n2 p50", "n2 p99"), SECONDS),
        "Appends per second": per_node(between(1, 2 * status.commit_index)),  # votes are written too
        "Block size": per_node(between(50, 4096), "mean", "p99"),
        "Bytes awaiting disk": {},
        "Blocks awaiting disk": {},
        "Log": per_node(between(payload, 1e6)) | per_node(payload, "payload"),
        "Segments": {name: len(cluster.nodes[name].segments) for name in NODES},
        "Disk reads": {},
        "Records in": records_in(cluster),
        "Bytes in": dict.fromkeys(records_in(cluster), SOME),
        "Records out": RECORDS_OUT,
        "Bytes out": dict.fromkeys(RECORDS_OUT, SOME) | {"events": 3 * len("[1]")},
        "Group lag": LAG,
        "Topics, partitions and groups": {"topics": 8, "partitions": 8, "groups": 7},
        "Group lag in time": dict.fromkeys(LAG.keys() - {mailer, idle}, SECONDS),
        "Records deleted unread": {"billing on trimmed": 4, idle: 5},
        "Ready records": {mailer: 3, idle: 4},
        "Records in flight": {mailer: 1},
        "Delayed records": {mailer: 1},
        "Queue lag": {mailer: SECONDS, idle: SECONDS},
        "Oldest record": {mailer: SECONDS, idle: SECONDS},
        "Oldest lease": {mailer: SECONDS},
        "Dead letters": {mailer: 2},
        "Acknowledged attempts": {idle: 1, "crm on events": 3, "sqs on tasks": 1},
        "Failed attempts": {mailer: 3},
        "Paused queues": {mailer: 1},
        "Queues with problems": {},
        "Webhook deliveries": {"crm on events: delivered": 3},
        "Failing webhooks": {},
        "Inbound webhooks": {"shop: stored": 3, "shop: duplicate": 1, "shop: bad_signature": 1},
        "Schedule count": {"all": 1},
        "Occurrences": {"fired": fired(cluster)},
        "Schedule lateness": {},
        "Keys": {"keys": 30, "with a TTL": 4, "watches": 2},
        "KV size": {"keys and values": kv_bytes, "with internal items": SOME, "history": SOME},
        "KV fill ratio": per_node(between(0, 0.01)),
        "Query states": {"all": 1, "running": 1},
        "Query throughput": {"records": 100, "steps": between(1, 100)},
        "CPU": per_node(SECONDS),
        "Resident memory": per_node(MEMORY),
        "Memory and its limit": per_node(between(1e7, 1e10), "used", "restart") | per_node(between(1e8, 1e14), "limit"),
        "Memory by use": Including({"other": between(1e7, 1e10), "rocket_topics": SOME}),
        "Open files": per_node(between(10, 200)),
    }


def check_commands(cluster):
    def ayder(*words):
        command = [sys.executable, "-m", "ayder", *words]
        environment = os.environ | {"AYDER_URL": url_of(cluster, "n2"), "AYDER_TOKEN": "dev"}
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=HANG_S, check=True
        ).stdout.splitlines()

    rows = [json.loads(line) for line in ayder("top", "-n", "1", "-i", "100ms", "--output", "json")]
    assert {row["topic"]: row["records"] for row in rows if "in" in row} == records_in(cluster) | {"trimmed": 4}
    assert not any(row.get("in") or row.get("out") or row.get("change") for row in rows)
    assert {f"{row['group']} on {row['topic']}": row["lag"] for row in rows if row.get("lag")} == LAG
    settles(  # a follower lags for a moment after each tick
        lambda: {"nodes": [line.split()[2:5] for line in ayder("status", "--ready", "--timeout", f"{HANG_S}s")[1:4]]},
        lambda: {"nodes": [[role, "ready", "0"] for role in ("leader", "follower", "follower")]},
    )


def check_console(cluster, browser):
    def shows(place, *texts):
        go(browser, f"#/{place}")
        for text in texts:
            browser.until(f"document.body.innerText.replace(/\\s+/g, ' ').includes({json.dumps(text)})")

    totals = ("Topics 8 with 8 partitions", "Queues 4 with 9 unfinished jobs Dead letters 1 KV keys 30 ", "queries 1 Schemas 1")
    sign_in(browser, Node(url_of(cluster, "n1")))
    shows("overview", "All 3 nodes are healthy", f"Consumer groups 7 · lag {sum(LAG.values())}", *totals)
    assert "is a follower" not in browser.text()
    shows("topics", "orders 1 100 700 B", "trimmed 1 4 4 B", "ticks rocket 1 12 12 B")
    shows("groups", "billing 2 74 ", "uncommitted 0 100 ")
    sign_in(browser, Node(url_of(cluster, "n2")))
    shows("overview", "open the console of the leader, n1", *totals)
    shows("queues", "mailer paused emails 2 1 1 1 1 0 ", "idle trimmed 4 0 0 0 0 5 ")
    shows("queues/emails/mailer", "Waiting 2 Delayed 1 Leased 1 Retrying 1 Dead letters 1 Total dead letters 2")
    for tab, jobs in {"Waiting": 2, "Delayed": 1, "Leased": 1, "Retrying": 1, "Dead letters": 1}.items():
        browser.click(".tabs a", tab)
        browser.until(f"document.querySelector('.tabs [aria-current]')?.innerText === '{tab}'")
        browser.until(f"document.querySelector('tbody')?.rows.length === {jobs}")
    shows("webhooks", "events standard 3 1 ", "active 0 3 0 0")
    shows("streams/counts", "Lag 0 records Records in 100 records")
    shows("cluster", "n1 ready leader", "n3 ready voter 0 ")
    assert not [error for error in browser.errors if "status of 401" not in error]


def check_failures(cluster, prometheus):
    def shows(expected):
        settles(lambda: {title: prometheus.panel(title) for title in expected()}, expected)

    index = cluster.wait_agreed().commit_index
    cluster.kill("n3")
    for _ in range(3):
        cluster.client("n1").post("/broker/topics/trimmed/produce", b"1")
    shows(
        lambda: {"Nodes up": {"n1": 1, "n2": 1}, "Follower lag": {"n3": between(3, cluster.wait_agreed().commit_index - index)}}
    )
    cluster.make_leader("n2", 30)
    shows(lambda: {"Leader": {"n2": 1}, "Follower lag": {}})  # the new leader cannot know the lag of n3
    cluster.start("n3")  # replaying the log is not traffic
    received = 'ayder_topic_records_in_total{instance="n3"} > 0'
    settles(lambda: {labels["topic"]: value for labels, value in prometheus.query(received)}, lambda: {"trimmed": 3})
    assert cluster.client("n3").metric("ayder_kv_user_keys") == 30
    cluster.kill()
    shows(lambda: {"Nodes up": {}, "Leader": {}})


def test_every_number_matches_the_workload(tmp_path):
    files = [secret_file(tmp_path, "secret", SECRET)]
    settings = {"http__workers": 1, "topics__rocket_memory_bytes": 64 << 20, "topics__idempotency_memory_bytes": 32 << 20}
    with workload.webhook_receiver() as receiver:
        settings["auth__insecure_dev"] = "true"
        settings["webhooks__in"] = inline(name="shop", topic="events", scheme="standard", secret_files=files)
        settings["webhooks__out"] = inline(topic="events", group="crm", url=receiver, secret_files=files)
        with Cluster(tmp_path, **settings) as cluster, scraping(tmp_path, cluster.client_ports) as prometheus:
            cluster.forwards = True
            cluster.start()
            cluster.wait_founded()
            cluster.make_leader("n1", 30)
            wait_for(lambda: prometheus.panel("Leader") == {"n1": 1})
            workload.run(url_of(cluster, "n2"), cluster.client("n2"))
            with workload.subscribers(url_of(cluster, "n1"), cluster.client("n1")):
                settles(
                    lambda: leader_metrics(prometheus) | {title: prometheus.panel(title) for title in PANELS},
                    lambda: expected_metrics(cluster) | expected_panels(cluster),
                )
            assert prometheus.panel("Query throughput", totals=False).keys() == {"records", "steps"}
            check_commands(cluster)
            if CHROMIUM is not None:
                with Browser(tmp_path / "profile") as chromium, chromium.visitor() as browser:
                    check_console(cluster, browser)
            check_failures(cluster, prometheus)
