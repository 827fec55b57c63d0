"""During a rolling upgrade, a continuous query may use only features that the oldest member supports."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from ayder.streams.continuous.feature_gates import features_of_level_2, gated_features
from tests.streams.stream_requests import produce, put
from tests.support.in_process import BELOW_LEVEL_3, running

OLD: dict[str, Any] = {
    "source": {"topic": "t", "partition": 0},
    "filter": [{"field": "a", "op": "eq", "value": "items.*.sku"}, {"not": {"field": "b", "op": "exists"}}],
    "window": {"type": "tumbling", "size_ms": 1000, "time_unit": None},
    "aggregate": {"group_by": ["a"]},
    "into": {"kv": "counts"},
}
PARTS: list[tuple[dict[str, Any], set[str]]] = [
    ({}, set()),
    ({"source": {"topic": "t", "decode": {"type": "avro", "field_aliases": {"each": "day"}}}}, set()),
    ({"source": {"topic": "t", "decode": {"framing": "confluent"}}}, {"framing"}),
    ({"window": {"type": "day", "time_zone": "Europe/Berlin"}}, {"day", "time_zone"}),
    ({"filter": {"any": [{"field": "a", "op": "since", "value": "2026-01-01"}]}}, {"since"}),
    ({"filter": {"field": "items.*.sku", "op": "contains", "value": "tea"}}, {"items.*.sku"}),
    ({"aggregate": {"each": "items", "group_by": ["items.sku"]}}, {"each"}),
]


@pytest.mark.parametrize(("part", "words"), PARTS)
def test_features_unknown_to_release_0_1_0_are_detected(part: dict[str, Any], words: set[str]) -> None:
    assert set(gated_features(OLD | part)) == words


async def test_new_features_are_rejected_until_every_member_supports_them(monkeypatch: pytest.MonkeyPatch) -> None:
    by_day = OLD | {"window": {"type": "day"}}
    async with running(**BELOW_LEVEL_3) as client:
        await produce(client, "t", {"a": 1})
        monkeypatch.setattr(type(client.node), "peer_status", lambda _node: {"n2": SimpleNamespace(newest_version=2)})
        refused = await put(client, "s", by_day, ok=400)
        assert refused["error"] == "not_supported", refused
        assert refused["nodes"] == ["n2"] and "using day" in refused["message"]
        assert (await put(client, "s", OLD))["created"]
        monkeypatch.setattr(type(client.node), "peer_status", lambda _node: {"n2": SimpleNamespace(newest_version=3)})
        assert (await put(client, "t", by_day))["created"]


def test_a_comparison_of_two_fields_needs_feature_level_2() -> None:
    nested = {"filter": [{"not": {"any": [{"field": "a", "op": "eq", "value_field": "b"}]}}]}
    assert (list(features_of_level_2(OLD)), list(features_of_level_2(OLD | nested))) == ([], ["value_field"])


@pytest.mark.parametrize(
    "part", [{"rules": 3}, {"rules": 2, "aggregate": {"measures": [{"op": "approx_distinct", "field": "a"}]}}]
)
async def test_features_unknown_to_release_0_2_0_raise_the_feature_level(monkeypatch: pytest.MonkeyPatch, part: Any) -> None:
    levels = {"n2": 1}
    async with running(**BELOW_LEVEL_3) as client:
        await produce(client, "t", {"a": 1})
        monkeypatch.setattr(client.node.levels, "_member_levels", lambda: levels)
        refused = await put(client, "s", OLD | part, ok=400)
        assert (refused["error"], refused["nodes"], client.node.broker.state.level) == ("not_supported", ["n2"], 0)
        levels["n2"] = 2
        assert (await put(client, "s", OLD | part))["created"]
        state = client.node.broker.state
        assert state.level == 2 and state.catalogue.key_limits.policy, "release 0.2.0 stops at that command after a downgrade"


@pytest.mark.parametrize(
    ("word", "part"),
    [
        ("changes", OLD | {"into": {"topic": "out", "changes": True}}),
        ("changes", {"into": {"topic": "out", "changes": False}}),
        ("list", OLD | {"aggregate": {"measures": [{"op": "list", "field": "a"}]}}),
        ("decoded", {"into": {"kv": "out", "by_record_key": True, "decoded": True}}),
        ("skip_tombstones", OLD | {"skip_tombstones": True}),
    ],
)
async def test_features_unknown_to_release_0_8_0_need_level_7(monkeypatch, word, part):
    body, levels = {"source": OLD["source"]} | part, {"n2": 6}
    async with running(**BELOW_LEVEL_3) as client:
        await produce(client, "t", {"a": 1})
        await client.node.levels.raise_to(6)
        monkeypatch.setattr(client.node.levels, "_member_levels", lambda: levels)
        assert f"using {word} in" in (await put(client, "s", body | {"rules": 7}, ok=400))["message"]
        levels["n2"] = 7
        await put(client, "s", body, query="?dry_run=1")
        await put(client, "table", {"source": OLD["source"], "into": {"kv": "table", "by_record_key": True}})
        assert ((await client.get("/streams/table"))["rules"], client.node.broker.state.level) == (7, 6)
        await put(client, "s", body)
        assert ((await client.get("/streams/s"))["rules"], client.node.broker.state.level) == (8, 7)


BY_KEY = {"kv": "out", "by_record_key": True}


@pytest.mark.parametrize(
    ("word", "part"),
    [
        ("by_record_key", {"filter": OLD["filter"], "into": BY_KEY}),
        ("by_record_key", {"transform": {"left_fields": ["a"]}, "into": BY_KEY}),
        ("by_record_key", {"into": {"topic": "out", "by_record_key": True}}),
        ("max_ahead_ms", OLD | {"max_ahead_ms": 0}),
        ("max_ahead_ms", OLD | {"max_ahead_ms": None}),
        ("into.late", OLD | {"into": {"kv": "out", "late": "late"}}),
    ],
)
async def test_features_unknown_to_release_0_13_0_need_level_8(monkeypatch, word, part):
    body, levels = {"source": OLD["source"]} | part, {"n2": 7}
    async with running(**BELOW_LEVEL_3) as client:
        await produce(client, "t", {"a": 1})
        monkeypatch.setattr(client.node.levels, "_member_levels", lambda: levels)
        assert f"using {word}" in (await put(client, "s", body, ok=400))["message"]
        await put(client, "table", {"source": OLD["source"], "filter": [], "transform": {}, "into": BY_KEY, "rules": 8})
        levels["n2"] = 8
        await put(client, "s", body, query="?dry_run=1")
        assert client.node.broker.state.level == 7
        await put(client, "s", body)
        assert ((await client.get("/streams/s"))["rules"], client.node.broker.state.level) == (8, 8)
