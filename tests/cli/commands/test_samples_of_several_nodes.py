"""``status`` and ``top`` do not subtract figures that cannot be compared."""

import itertools
import json
from types import SimpleNamespace

import pytest

from ayder.cli.commands.admin import status, top

TARGET = SimpleNamespace(token="dev")


def test_writes_between_two_requests_are_not_lag(monkeypatch, capsys):
    indexes = itertools.count(1000, 1000)

    def get(url, path, token="", *, timeout_s):
        index = 500 if url == "stuck" else next(indexes)
        if path == "/metrics":
            return 200, b"ayder_log_bytes 1\nayder_raft_commit_index %d\n" % index
        ready = {"ready": True, "role": "follower", "leader": "b", "commit_index": index, "applied_index": index}
        return 200, json.dumps(ready).encode()

    monkeypatch.setattr(status, "Node", lambda _options: SimpleNamespace(target=TARGET))
    monkeypatch.setattr(status, "_wait_for_contact", lambda *_: SimpleNamespace(readiness={"ready": True}))
    monkeypatch.setattr(status, "cluster_health", lambda *_: None)
    monkeypatch.setattr(status, "members", lambda *_: [status.Member(name, name) for name in ("a", "b", "stuck")])
    monkeypatch.setattr(status, "get", get)
    monkeypatch.setattr("ayder.cli.remote.cluster.get", get)
    status.run(SimpleNamespace(output="table", ready=False, has_explicit_timeout=False))
    assert [line.split()[4] for line in capsys.readouterr().out.splitlines()[1:]] == ["0", "0", "1,500"]


@pytest.mark.slow
def test_a_new_leaders_counters_are_not_traffic(monkeypatch, capsys):
    leaders = iter("abb")

    def get(url, _path, _token, *, timeout_s):
        return 200, b'ayder_topic_records_in_total{topic="t"} %d\nayder_topic_records_out_total{topic="t"} 0\n' % ord(url)

    monkeypatch.setattr(top, "Node", lambda _options: SimpleNamespace(target=TARGET, get=lambda *_path: {"partitions": []}))
    monkeypatch.setattr(top, "leader_url", lambda _node: next(leaders))
    monkeypatch.setattr(top, "get", get)
    top.run(SimpleNamespace(output="json", count=1, interval=0, topics=5, tokens=False))
    assert json.loads(capsys.readouterr().out)["in"] == 0
