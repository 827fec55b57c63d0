"""The Prometheus and Grafana files in ``deploy/`` scrape the Compose nodes and query only metrics that a node serves.

If ``promtool`` is installed, it also checks the Prometheus configuration and every dashboard query.
"""

import json
import re
import shutil
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from ayder.node.monitoring.metrics import LABELLED
from tests.support.server import Server
from tests.support.waiting import HANG_S
from tests.system.deploy_files import DEPLOY, NODES, ROOT, compose, read_yaml, run

DASHBOARD = DEPLOY / "grafana" / "dashboards" / "ayder.json"

needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")


def check_rules(tmp_path, test):
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(DEPLOY / "alerts.yml")], "tests": [test]}))
    done = run("promtool", "test", "rules", str(tmp_path / "test.yml"))
    assert done.returncode == 0, done.stdout + done.stderr


def test_prometheus_scrapes_the_nodes_of_compose() -> None:
    (job,) = read_yaml(DEPLOY / "prometheus.yml")["scrape_configs"]
    assert job["metrics_path"] == "/metrics"
    assert [entry["targets"] for entry in job["static_configs"]] == [[f"{name}:1109"] for name in NODES]
    mounts = compose()["services"]["prometheus"]["volumes"]
    assert "./prometheus.yml:/etc/prometheus/prometheus.yml:ro" in mounts
    assert read_yaml(DEPLOY / "prometheus.yml")["rule_files"] == ["alerts.yml"]
    assert "./alerts.yml:/etc/prometheus/alerts.yml:ro" in mounts


def test_alerts_use_only_documented_metrics_and_labels() -> None:
    """A standalone node serves no peer metrics, so this uses the manual; another test compares the manual with real nodes."""
    listed = re.findall(r"`(ayder_\w+)(?:\{([\w,]+)\})?`", (ROOT / "docs" / "reference" / "metrics.md").read_text())
    known = {name: {"instance", *labels.split(",")} for name, labels in listed}
    (group,) = read_yaml(DEPLOY / "alerts.yml")["groups"]
    assert len(group["rules"]) > 10
    for rule in group["rules"]:
        names = METRIC.findall(rule["expr"])
        assert set(names) <= set(known), rule["alert"]
        shown = set(re.findall(r"\$labels\.(\w+)", rule["annotations"]["summary"]))
        assert shown <= {"instance"}.union(*(known[name] for name in names)), rule["alert"]


def test_no_alert_aggregates_across_clusters() -> None:
    (group,) = read_yaml(DEPLOY / "alerts.yml")["groups"]
    expressions = " ".join(rule["expr"] for rule in group["rules"])
    groupings = re.findall(r"\b(?:sum|min|max|avg|count)\b\s*(?:by \(([^)]*)\))?", expressions)
    assert groupings and all({"cluster", "namespace"} <= set(labels.split(", ")) for labels in groupings)


@needs_promtool
def test_a_healthy_cluster_does_not_hide_one_without_a_leader(tmp_path: Path) -> None:
    roles = {"east": 0, "west": 1}
    series = [{"series": f'ayder_raft_role{{cluster="{name}"}}', "values": f"{role}x5"} for name, role in roles.items()]
    alert = {"exp_labels": {"cluster": "west"}, "exp_annotations": {"summary": "the cluster has no leader, so writes fail"}}
    check = {"eval_time": "3m", "alertname": "AyderNoLeader", "exp_alerts": [alert]}
    test = {"interval": "1m", "input_series": series, "alert_rule_test": [check]}
    check_rules(tmp_path, test)


@needs_promtool
def test_only_produce_requests_that_keep_getting_4xx_raise_an_alert(tmp_path):
    counts = {"401": "0+1x20", "400": "0 500 900x18", "503": "0+9x20"}
    series = [{"series": f'ayder_produce_rejections_total{{status="{key}"}}', "values": values} for key, values in counts.items()]
    fired = 'count by (status) (last_over_time(ALERTS{alertname="AyderProduceRejected",alertstate="firing"}[20m]))'
    check = {"expr": fired, "eval_time": "20m", "exp_samples": [{"labels": '{status="401"}', "value": 1}]}
    check_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": [check]})


@needs_promtool
@pytest.mark.parametrize(("every_minutes", "firing_at"), [(1, range(12, 70)), (6, range(19, 70)), (45, [91])])
def test_occasional_rejections_raise_the_alert_and_keep_it_firing(every_minutes, firing_at, tmp_path):
    values = " ".join(str(1 + minute // every_minutes) for minute in range(100))  # a series begins with its first rejection
    series = [{"series": 'ayder_produce_rejections_total{status="413"}', "values": values}]
    firing = 'count(ALERTS{alertname="AyderProduceRejected",alertstate="firing"})'
    checks = [{"expr": firing, "eval_time": f"{minute}m", "exp_samples": [{"labels": "{}", "value": 1}]} for minute in firing_at]
    check_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": checks})


@needs_promtool
def test_a_cluster_before_its_first_election_has_no_damaged_disk(tmp_path):
    series = [
        {"series": f'ayder_raft_{name}{{instance="{node}"}}', "values": f"{value}x5"}
        for node, term in {"new": 0, "truncated": 4}.items()
        for name, value in {"damaged": 1, "term": term}.items()
    ]
    firing = [{"labels": '{instance="truncated"}', "value": 1}]
    check = {"eval_time": "2m", "expr": 'count by (instance) (ALERTS{alertstate="firing"})', "exp_samples": firing}
    check_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": [check]})


@needs_promtool
def test_only_a_lasting_stall_raises_an_alert(tmp_path):
    stalls = {"slow": "2x5", "stopped": "0+60x5"}
    series = [{"series": f'ayder_raft_stalled_seconds{{cluster="{name}"}}', "values": values} for name, values in stalls.items()]
    firing = [{"labels": '{cluster="stopped"}', "value": 1}]
    check = {"eval_time": "2m", "expr": 'count by (cluster) (ALERTS{alertstate="firing"})', "exp_samples": firing}
    check_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": [check]})


@needs_promtool
@pytest.mark.parametrize(
    ("alert", "metric", "healthy"),
    [
        ("AyderLeaderDiskSlow", "ayder_raft_leader_disk_slow", 0),
        ("AyderReplicationBacklog", "ayder_raft_backlogs_overdue", 0),
        ("AyderPeerAway", "ayder_raft_peer_reachable", 1),
    ],
)
def test_only_a_lasting_problem_of_a_link_or_disk_raises_an_alert(alert, metric, healthy, tmp_path):
    values = {"brief": f"{healthy}x19 {1 - healthy}x1", "lasting": f"{1 - healthy}x21"}
    series = [{"series": f'{metric}{{instance="{node}"}}', "values": text} for node, text in values.items()]
    firing = [{"labels": f'{{alertname="{alert}",instance="lasting"}}', "value": 1}]
    check = {"eval_time": "630s", "expr": 'count by (alertname, instance) (ALERTS{alertstate="firing"})', "exp_samples": firing}
    check_rules(tmp_path, {"interval": "30s", "input_series": series, "promql_expr_test": [check]})


@needs_promtool
def test_only_lasting_trouble_with_memory_or_the_archive_raises_an_alert(tmp_path):
    metrics = {
        "full": {"memory_restart_bytes": "95x9", "memory_limit_bytes": "100x9"},
        "resized": {"memory_restart_bytes": "95x9", "memory_limit_bytes": "100x5 200x3"},
        "emptied": {"archive_incomplete": "1x9"},
        "repaired": {"archive_incomplete": "0x7 1 0"},
    }
    series = [
        {"series": f'ayder_{name}{{instance="{node}"}}', "values": values}
        for node, values_by_name in metrics.items()
        for name, values in values_by_name.items()
    ]
    firing = [{"labels": f'{{instance="{node}"}}', "value": 1} for node in ("full", "emptied")]
    check = {"eval_time": "8m", "expr": 'count by (instance) (ALERTS{alertstate="firing"})', "exp_samples": firing}
    check_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": [check]})


@needs_promtool
def test_a_pipeline_that_dead_letters_most_records_raises_an_alert(tmp_path: Path) -> None:
    pipelines = {
        "broken": ("0+10x40", "0x20 9+9x19"),
        "short": ("_x35 10x5", "_x35 9x5"),
        "on-a-dead-leader": ("_x30 10x2 stale", "_x30 9x2 stale"),
        "healthy": ("0+10x40", "0+1x40"),
        "repaired": ("900+1x40", "900x40"),
    }
    series = [
        {"series": f'ayder_pipeline_{name}_total{{group="{group}",topic="t"}}', "values": values}
        for group, counters in pipelines.items()
        for name, values in zip(("records", "dead_letters"), counters, strict=True)
    ]
    firing = [{"labels": f'{{group="{group}"}}', "value": 1} for group in ("broken", "short", "on-a-dead-leader")]
    check = {"eval_time": "40m", "expr": 'count by (group) (ALERTS{alertstate="firing"})', "exp_samples": firing}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    check_rules(tmp_path, test)


@needs_promtool
@pytest.mark.parametrize("counter", ["queue_dead", "queue_removed", "group_removed"])
def test_losses_before_a_groups_first_scrape_raise_an_alert_but_old_ones_do_not(counter, tmp_path):
    nodes = {"old": "1x40", "new": "_x35 1x5"}
    queues = [("first", "old", "_x35 1x5"), ("more", "old", "5x35 6x4"), ("past", "old", "5x40"), ("past", "new", "_x35 5x5")]
    series = [{"series": f'ayder_ready{{instance="{node}"}}', "values": values} for node, values in nodes.items()]
    for group, node, values in queues:
        series.append({"series": f'ayder_{counter}_records_total{{group="{group}",instance="{node}"}}', "values": values})
    firing = [{"labels": f'{{group="{group}"}}', "value": 1} for group in ("first", "more")]
    check = {"eval_time": "40m", "expr": 'count by (group) (ALERTS{alertstate="firing"})', "exp_samples": firing}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    check_rules(tmp_path, test)


@needs_promtool
def test_prometheus_accepts_its_file(tmp_path: Path) -> None:
    """``promtool`` opens the token's file, which exists only in the container."""
    shutil.copy(DEPLOY / "alerts.yml", tmp_path)
    (tmp_path / "token").write_text("a token")
    (tmp_path / "prometheus.yml").write_text((DEPLOY / "prometheus.yml").read_text().replace("/run/ayder/", ""))
    done = run("promtool", "check", "config", str(tmp_path / "prometheus.yml"))
    assert done.returncode == 0, done.stdout + done.stderr


def panels() -> list[dict[str, Any]]:
    return [panel for panel in json.loads(DASHBOARD.read_text())["panels"] if panel["type"] != "row"]


def queries() -> list[tuple[str, str, str]]:
    """Return the panel title, query and legend of every dashboard target."""
    return [(panel["title"], target["expr"], target["legendFormat"]) for panel in panels() for target in panel["targets"]]


def test_the_dashboard_is_provisioned() -> None:
    (source,) = read_yaml(DEPLOY / "grafana" / "provisioning" / "datasources" / "prometheus.yml")["datasources"]
    (provider,) = read_yaml(DEPLOY / "grafana" / "provisioning" / "dashboards" / "ayder.yml")["providers"]
    services = compose()["services"]
    assert f"./grafana/dashboards:{provider['options']['path']}:ro" in services["grafana"]["volumes"]
    assert services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"].endswith(f"/{DASHBOARD.name}")
    url = re.fullmatch(r"http://(\w+):(\d+)", source["url"])
    assert url, source
    host, port = url.groups()
    assert host in services and any(entry.endswith(f":{port}") for entry in services[host]["ports"])
    used = {panel["datasource"]["uid"] for panel in panels()}
    assert used == {source["uid"]}


def test_the_dashboard_is_laid_out() -> None:
    board = json.loads(DASHBOARD.read_text())
    assert len({panel["id"] for panel in board["panels"]}) == len(board["panels"])
    taken: set[tuple[int, int]] = set()
    for panel in board["panels"]:
        at = panel["gridPos"]
        cells = {(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])}
        assert at["x"] + at["w"] <= 24 and not cells & taken, panel["title"]
        taken |= cells
    assert [panel["title"] for panel in panels()[:3]] == ["Nodes up", "Leader", "Follower lag"]
    titles = {title for title, _, _ in queries()}
    assert {
        "Role",
        "Term",
        "Follower lag",
        "Commit latency",
        "Write and sync of one append",
        "Group lag",
    } <= titles


METRIC = re.compile(r"\b(?:ayder|process|ramforge|python)_[a-z0-9_]+|\bup(?=\{job=.\$)")
TARGET_LABELS = {"job", "cluster", "namespace", "instance"}


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, set[str]]]:
    """Every sample that an active node serves, with its label names."""
    with Server(tmp_path_factory.mktemp("metrics")) as server:
        url = server.start()

        def call(path: str, body: bytes | None = None) -> bytes:
            request = urllib.request.Request(url + path, body, {"Authorization": "Bearer dev"})
            with urllib.request.urlopen(request, timeout=HANG_S) as answer:
                return bytes(answer.read())

        call("/broker/topics", b'{"name":"orders","partitions":1}')
        call("/broker/topics/orders/produce?partition=0", b"one")
        call("/broker/consume/orders/billing/0?from=earliest")
        call("/broker/commit", b'{"topic":"orders","group":"billing","partition":0,"offset":0}')
        call("/broker/queue/orders/workers/receive", b"{}")
        samples = {  # a node without webhooks has no samples of these
            name + "_total" * metric.is_counter: set(metric.labels) for name, metric in LABELLED.items() if "webhook" in name
        }
        samples["up"] = set()
        for name in ("lag_entries", "round_trip_seconds", "backlog_seconds"):  # test_numbers.py checks these in a cluster
            samples[f"ayder_raft_peer_{name}"] = {"peer"}
        for path in ("/metrics", "/metrics"):  # the second scrape reports the duration of the first
            for family in text_string_to_metric_families(call(path).decode()):
                for sample in family.samples:
                    samples.setdefault(sample.name, set()).update(sample.labels)
        yield samples


@pytest.mark.sampled
@pytest.mark.parametrize(("title", "query", "legend"), queries(), ids=lambda text: text if len(text) < 40 else "")
def test_a_node_serves_every_metric_that_the_dashboard_queries(
    served: dict[str, set[str]], title: str, query: str, legend: str
) -> None:
    names = METRIC.findall(query)
    assert names, query
    assert query.count('{job="$job",cluster=~"$cluster",namespace=~"$namespace"') == len(names), f"{title} mixes clusters"
    assert set(names) <= set(served), f"{title}: {sorted(set(names) - set(served))} is not served"
    known = TARGET_LABELS.union(*(served[name] for name in names))
    grouped = {label.strip() for labels in re.findall(r"\bby \(([^)]*)\)", query) for label in labels.split(",")}
    matched = set(re.findall(r"[{,]\s*(\w+)=~?\"", query))
    assert grouped | matched <= known, f"{title}: no such label"
    shown = set(re.findall(r"\{\{(\w+)\}\}", legend))
    assert shown <= (grouped or known), f"{title}: the legend names a label that the query drops"


def test_the_variables_of_the_dashboard_are_served(served: dict[str, set[str]]) -> None:
    variables = json.loads(DASHBOARD.read_text())["templating"]["list"]
    for variable in variables:
        asked = re.fullmatch(r"label_values\((\w+)(?:\{.*\})?, (\w+)\)", variable["query"]["query"])
        assert asked, variable
        metric, label = asked.groups()
        assert metric in served and label in served[metric] | TARGET_LABELS
    used = {name for _, query, _ in queries() for name in re.findall(r"\$(\w+)", query)} - {"__rate_interval"}
    assert used == {variable["name"] for variable in variables}


@needs_promtool
def test_prometheus_can_read_every_query(tmp_path: Path) -> None:
    rules = [
        {
            "record": f"panel:{number}",
            "expr": query.replace("$__rate_interval", "1m").replace("$instance", ".*").replace("$topic", ".*"),
        }
        for number, (_, query, _) in enumerate(queries())
    ]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))  # JSON is YAML
    done = run("promtool", "check", "rules", str(tmp_path / "rules.json"))
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{len(rules)} rules found" in done.stdout
