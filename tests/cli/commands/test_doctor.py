"""``ayder doctor`` finds each problem and suggests a fix. It changes nothing and contacts only the given node."""

from __future__ import annotations

import argparse
import errno
import http.server
import json
import os
import threading
from pathlib import Path
from typing import Any

import pytest

from ayder.cli.commands.admin.diagnosis import findings
from ayder.cli.commands.admin.doctor import _inspect_machine
from ayder.client import Client
from tests.cli.conftest import Cli
from tests.support.server import Server
from tests.support.undecided_json import command_with_undecided_topics

GIB = 1 << 30
DAY_S = 86_400
NOW_S = 1_800_000_000
ENOUGH = {"limit": None, "wanted": 5}
DISK = {"free_bytes": 100 * GIB, "total_bytes": 200 * GIB, "reserve_bytes": 1 << 20, "segment_bytes": 64 << 20}
MEMBER = {"node_id": "b", "connected": True, "refusal": None, "older_release": False, "clock_ahead_ms": 3, "round_trip_ms": None}
WELL: dict[str, Any] = {
    "ready": {"reasons": [], "warnings": []},
    "members": [MEMBER],
    "nodes": [{"node_id": "b", "state": "ready", "lag_entries": 0}],
    "sync_s": [0.0004] * 9 + [0.002],
    "disk": DISK,
    "history": {"figures": {"log_bytes": [5, 5], "time_ms": [0, 10_000]}},
    "clock_synchronised": True,
    "open_files": ENOUGH,
    "memory_bytes": ENOUGH,
    "address_space_bytes": ENOUGH,
    "certificates": [{"for": "clients", "file": "c.pem", "ends_s": NOW_S + 90 * DAY_S}],
    "clients": "https",
    "dev_token": "nobody",
    "now_s": NOW_S,
}


def test_a_healthy_node_needs_no_fixes() -> None:
    assert {(one.state, one.mend) for one in findings(WELL)} == {("ok", "")}


def test_a_mostly_empty_disk_is_fine_even_if_it_is_smaller_than_a_segment() -> None:
    (finding,) = findings({"disk": {**DISK, "free_bytes": 36 << 20, "total_bytes": 48 << 20}})
    assert finding.state == "ok"


def test_a_disk_that_rejects_writes_gets_its_remedy_even_with_some_free_space() -> None:
    use = {"resource": "disk", "used": 85, "limit": 100, "unit": "bytes of the disk", "remedy": "delete keys"}

    def fixes(**fields):
        report = {"node_id": "a", "error": None, "resources": [use | fields], "state_hashes": {}}
        return [finding.mend for finding in findings({"reports": [report]}) if finding.mend]

    assert fixes() == []
    assert fixes(is_full=True) == ["delete keys"]


def test_the_p99_of_a_new_node_is_not_taken_for_its_median_sync_time() -> None:
    (finding,) = findings({"sync_s": [0.004, 0.02]})
    assert (finding.state, finding.text) == ("ok", "a disk sync takes 4.0 ms (median), at worst 20.0 ms")


@pytest.mark.parametrize(("seconds", "text"), [(7 * DAY_S - 30, "6d"), (DAY_S + 4000, "25h"), (5430, "90m"), (0, "1m")])
def test_the_time_until_the_feature_level_rises_is_rounded_down(seconds: int, text: str) -> None:
    (finding,) = findings({"feature_level": {"current": 2, "newest": 3, "raised_in_ms": seconds * 1000}})
    assert finding.text.endswith(f"It rises by itself in {text}")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("wrong", "expected"),
    [
        ({"ready": {"reasons": ["no leader is known"], "warnings": []}}, "problem node no leader is known"),
        ({"ready": {"reasons": [], "warnings": ["the disk is full"]}}, "warning node the disk is full"),
        ({"members": [{**MEMBER, "connected": False}]}, "problem members this node cannot reach b"),
        ({"members": [{**MEMBER, "refusal": "x"}]}, "problem members b rejects connections from this node: x"),
        ({"members": [{**MEMBER, "older_release": True}]}, "warning members b runs an older release"),
        ({"members": [{**MEMBER, "clock_ahead_ms": -90_000}]}, "warning members the clock of b is 90s behind"),
        ({"nodes": [{"node_id": "b", "state": "behind", "lag_entries": 5000}]}, "warning copies b is behind by 5,000 log"),
        ({"nodes": [{"node_id": "b", "state": "unreachable", "lag_entries": None}]}, "problem copies the leader cannot reach"),
        ({"nodes": [{"node_id": "b", "state": "unreachable", "lag_entries": None, "reason": "x"}]},
         "problem copies b rejects connections from the leader: x"),
        ({"sync_s": [0.02, 0.02, 0.03]}, "warning disk a disk sync takes 20.0 ms (median), at worst 30.0 ms"),
        ({"sync_s": [0.001, 0.001, 0.9]}, "warning disk a disk sync takes 1.0 ms (median), at worst 900.0 ms"),
        ({"disk": {**DISK, "free_bytes": 60 << 20}}, "problem space "),
        ({"disk": {**DISK, "free_bytes": GIB}}, "warning space "),
        ({"disk": {**DISK, "free_inodes": 0}}, "problem space "),
        ({"disk": {**DISK, "free_bytes": 5 << 20, "total_bytes": 48 << 20}}, "warning space "),
        ({"disk": {**DISK, "free_bytes": 1 << 20, "total_bytes": 48 << 20}}, "problem space "),
        (
            {"nodes": [{"node_id": "b", "state": "behind", "lag_entries": 0, "reason": "it stores nothing"}]},
            "warning copies b is behind: it stores nothing",
        ),
        ({"disk": None}, "warning space the data directory does not exist yet"),
        ({"history": {"figures": {"log_bytes": [0, GIB], "time_ms": [0, 3_600_000]}}}, "warning growth the log grows by 1.07 GB"),
        ({"clock_synchronised": False}, "warning clock "),
        ({"open_files": {"limit": 1024, "wanted": 1384}}, "warning limits open files: the settings may need 1384, but the"),
        ({"memory_bytes": {"limit": 1, "wanted": GIB}}, "warning limits memory: "),
        ({"address_space_bytes": {"limit": 1, "wanted": GIB}}, "problem limits address space: "),
        ({"certificates": [{"for": "nodes", "file": "c", "ends_s": 5}]}, "problem certificates the certificate for nodes"),
        ({"certificates": [{"for": "nodes", "file": "c", "ends_s": NOW_S + 9 * DAY_S}]}, "warning certificates "),
        ({"certificates": [{"for": "nodes", "file": "c", "ends_s": None, "error": "no file"}]}, "problem certificates "),
        ({"clients": "http"}, "warning clients clients send their tokens unencrypted"),
        ({"dev_token": "everybody"}, "problem tokens anyone can use the token 'dev'"),
    ],
    ids=str,
)  # fmt: skip
def test_each_problem_is_found_and_has_a_fix(wrong: dict[str, Any], expected: str) -> None:
    (found,) = [one for one in findings(WELL | wrong) if one.state != "ok"]
    assert f"{found.state} {found.subject} {found.text}".startswith(expected)
    assert found.mend


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        ("it has stored no log entry for 9 s; check whether its disk is full or hangs", "check the disk of b"),
        ("it has stored no log entry for 9 s; it needs a snapshot first", "wait for it to catch up"),
        (None, "wait for it to catch up"),
    ],
)
def test_the_advice_for_a_member_that_is_behind_depends_on_the_reason(reason: str | None, advice: str) -> None:
    member = {"node_id": "b", "state": "behind", "lag_entries": 1, "reason": reason}
    (found,) = [one for one in findings(WELL | {"nodes": [member]}) if one.state != "ok"]
    assert found.mend.startswith(advice)


@pytest.mark.parametrize("state", ["behind", "unreachable", "repairing"])
def test_no_deletion_is_advised_for_a_full_member_that_it_would_not_reach(state):
    disk = {"resource": "disk", "used": 100, "limit": 100, "unit": "bytes", "remedy": "trim", "is_full": True}
    report = {"node_id": "b", "error": None, "resources": [disk], "state_hashes": {}}
    member = {"node_id": "b", "state": state, "lag_entries": None}
    found = [one for one in findings({"nodes": [member], "reports": [report]}) if one.subject in ("copies", "resources")]
    assert [one.subject for one in found] == ["copies", "resources"]
    assert all(one.mend.startswith("enlarge the disk of b, or empty") for one in found)


@pytest.mark.slow
def test_checking_a_running_node(node: str, cli: Cli) -> None:
    result = cli("doctor")
    assert result.code == 0, result
    assert {line.split()[0] for line in result.lines} <= {"ok", "warning"}
    always = {"node", "space", "limits", "clients", "tokens"}
    assert always <= {line.split()[1] for line in result.lines}
    for flags in (["--json"], ["-o", "json"]):
        found = cli("doctor", *flags).documents
        assert always <= {one["subject"] for one in found} and all(
            set(one) == {"state", "subject", "text", "mend"} for one in found
        )


@pytest.mark.slow
def test_checking_a_machine_changes_nothing(tmp_path: Path, cli: Cli) -> None:
    settings, data = tmp_path / "ayder.toml", tmp_path / "data"
    settings.write_text('[http]\nhost = "0.0.0.0"\n[auth]\ninsecure_dev = true\n')
    data.mkdir()
    result = cli("doctor", "--config", str(settings), "--data", str(data))
    assert result.code == 1 and any(line.startswith("problem  tokens") for line in result.lines)
    assert any(line.split()[1] == "disk" for line in result.lines)
    assert list(data.iterdir()) == []
    settings.write_text("[http]\nport = 0.5\n")
    assert cli("doctor", "--config", str(settings)).code == 2
    assert "does not exist yet" in cli("doctor", "--data", str(tmp_path / "absent")).out.decode()
    assert not (tmp_path / "absent").exists()


@pytest.mark.slow
def test_only_the_given_node_is_contacted(cli: Cli) -> None:
    """A redirect to the leader is not followed."""
    asked: list[str] = []
    state = {"ready": False, "leader": None, "reasons": ["no leader is known"], "warnings": []}

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            asked.append(self.path)
            ready = self.path.startswith("/ready")
            self.send_response(503 if ready else 307)
            self.send_header("location", f"http://127.0.0.1:{other.server_port}{self.path}")
            self.end_headers()
            self.wfile.write(json.dumps(state if ready else {"ok": False}).encode())

        def log_message(self, *_: object) -> None:
            pass

    class Other(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            raise AssertionError("it was asked")

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server, http.server.HTTPServer(("127.0.0.1", 0), Other) as other:
        other.timeout = 0
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            result = cli("doctor", "-s", f"http://127.0.0.1:{server.server_port}")
        finally:
            server.shutdown()
            thread.join()
        other.handle_timeout = lambda: asked.append("nobody")  # type: ignore[method-assign]
        other.handle_request()
    assert result.code == 1 and result.lines == [
        "problem  node          no leader is known. Fix: see `ayder docs troubleshooting`"
    ]
    assert asked[0] == "/ready?cluster=1" and asked[-1] == "nobody"


def test_an_unreachable_node_and_a_missing_scope_are_reported(node: str, cli: Cli, tmp_path: Path) -> None:
    assert cli("doctor", "-s", "127.0.0.1:1", "--timeout", "100ms").code == 4
    (tmp_path / "wrong").write_text("guess\n")
    result = cli("doctor", "--token-file", str(tmp_path / "wrong"))
    assert result.code == 1 and "needs a token with the admin scope" in result.err


@pytest.mark.parametrize(
    ("share", "workers", "count", "advice"),
    [(0.95, 0, 8, "more of the 8 CPUs"), (0.95, 0, 2, "four or more CPUs"), (0.3, 0, 8, None), (0.95, 4, 8, None)],
)
def test_frontends_are_suggested_for_a_node_that_is_cpu_bound(share, workers, count, advice):
    results = list(findings({"cpu": {"busiest_share": share, "workers": workers, "count": count, "throttled_share": 0}}))
    assert len(results) == bool(advice)
    assert all(advice in result.mend and "--workers auto" in result.mend for result in results)
    assert all("Frontends help with produce requests" in result.mend for result in results)


@pytest.mark.parametrize("sync_s", [[0.05, 0.05, 0.09], [0.001, 0.001, 0.9]], ids=["slow", "stalled"])
@pytest.mark.parametrize(("share", "is_throttled"), [(0.6, True), (0.01, False)])
def test_slow_syncs_under_a_cpu_quota_are_not_blamed_on_the_disk(sync_s, share, is_throttled):
    disk, *cpu = findings({"sync_s": sync_s, "cpu": {"throttled_share": share}})
    assert disk.state == "warning"
    assert ("CPU quota" in disk.mend) == is_throttled
    assert ("SSD" in disk.mend or "disk stalls" in disk.mend) != is_throttled
    assert ["throttled the node in 60%" in finding.text for finding in cpu] == [True] * is_throttled


def test_an_invalid_timeout_is_a_usage_error(node: str, cli: Cli) -> None:
    result = cli("doctor", "-s", node, "--timeout", "soon")
    assert result.code == 2 and "--timeout" in result.err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_files_that_the_owner_of_the_data_directory_cannot_use_are_named(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir(mode=0o755)
    os.chown(tmp_path, 54321, 54321)
    inputs = _inspect_machine(argparse.Namespace(data=str(tmp_path), config=None))
    (finding,) = (one for one in findings(inputs) if one.subject == "files")
    assert finding.state == "warning" and finding.text.endswith(f"cannot use {tmp_path}/log")
    assert f"chown -R 54321 {tmp_path}" in finding.mend


def test_a_disk_that_is_too_full_to_time_a_sync_is_still_examined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_directory: str) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("ayder.node.monitoring.host_info.sync_times", fail)
    inputs = _inspect_machine(argparse.Namespace(data=str(tmp_path), config=None))
    assert "space" in {finding.subject for finding in findings(inputs)}


@pytest.mark.slow
def test_avro_topics_with_bytes_whose_kind_of_json_is_undecided_are_listed(cli, tmp_path):
    command = command_with_undecided_topics("undecided", "simple")
    with Server(tmp_path) as server, Client(server.start(command=command), token="dev") as client:
        for name, kind in [("simple", "long"), ("blob", "bytes")]:
            schema = {"type": "record", "name": "R", "fields": [{"name": "bytes", "type": ["null", kind]}]}
            client.api("PUT", f"/schemas/{name}", {"type": "avro", "schema": schema})
        for name in ("simple", "undecided", "decided"):
            client.topic(name).create(1, schema={"name": "simple"})
        client.api("PUT", "/broker/topics/undecided/schema", {"name": "blob", "version": 1})
        client.api("PUT", "/broker/topics/decided/schema", {"name": "blob", "encoding": "avro-json"})
        results = map(json.loads, cli("doctor", "--json", "-s", server.url).out.splitlines())
    [finding] = (result for result in results if result["subject"] == "encodings")
    assert finding["text"].startswith("topic undecided ")
    assert '{"name":"blob","version":1,"encoding":"ENCODING","framing":"none"}' in finding["mend"]
