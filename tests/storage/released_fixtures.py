"""Check that a node serves everything in the data directory of an earlier release."""

from __future__ import annotations

import base64
from typing import Any

import msgspec
import pytest

import ayder
import ayder.runtime.clocks
from tests.storage.write_fixture import (
    FIXTURES,
    contents,
    controlled_jobs,
    feature_contents,
    level_3_contents,
    level_4_contents,
    level_5_contents,
    level_6_contents,
    level_7_contents,
    level_8_contents,
    level_9_contents,
    level_10_contents,
)
from tests.support.in_process import Client
from tests.support.releases import version_key

RELEASES = sorted((path.name for path in FIXTURES.iterdir()), key=version_key)


def expected_of(release: str) -> Any:
    """Return what a release read from its own data, without its versions of the query rules, which are converted."""
    expected = msgspec.json.decode((FIXTURES / release / "expected.json").read_bytes())
    for query in (expected.get("level 3", {}).get("query", {}), expected.get("level 6", {})):
        query.pop("rules", None)
    if "level 5" in expected:
        expected["level 5"] = expected["level 5"][-1:]
    return expected


@pytest.fixture
def days_of_the_fixtures(release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Resume the wall clock from when the fixture was written, because idempotency keys expire long before fixtures do."""
    times = [record["timestamp_ms"] for record in expected_of(release)["records"]["0"]]
    wall_clock_ms, years_ms = ayder.runtime.clocks.wall_clock_ms, ayder.runtime.clocks.wall_clock_ms() - max(times)
    monkeypatch.setattr(ayder.runtime.clocks, "wall_clock_ms", lambda: wall_clock_ms() - years_ms)


def known_fields(found: Any, expected: Any) -> Any:
    """Without the fields that the earlier release did not have."""
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        return [known_fields(*pair) for pair in zip(found, expected, strict=True)]
    if isinstance(found, dict) and isinstance(expected, dict):
        return {name: known_fields(value, expected[name]) for name, value in found.items() if name in expected}
    return found


async def check(client: Client, expected: Any, *, later: bool) -> None:
    """Assert that all the data is present. With ``later``, that includes data written after the backup."""
    found = msgspec.json.decode(msgspec.json.encode(await contents(client)))
    if later:
        key = base64.b64encode(b"after the backup").decode()
        value, _ = found["keys"].pop(key)
        assert base64.b64decode(value).decode() == expected["after the backup"]
        found["revision"] -= 1
    for side in (found, expected):
        side["groups"] = [one for one in side["groups"] if one["committed_offset"] is not None]
    assert known_fields(found, expected) == {name: expected[name] for name in found}
    if "features" in expected:  # from feature level 1 on
        assert known_fields(await feature_contents(client), expected["features"]) == expected["features"]
    if "controlled jobs" in expected:  # from feature level 3 on
        assert await controlled_jobs(client) == expected["controlled jobs"]
        assert await level_3_contents(client) == expected["level 3"]
    if "level 4" in expected:
        assert await level_4_contents(client) == expected["level 4"]
    if "level 5" in expected:
        assert await level_5_contents(client) == expected["level 5"]
    if "level 6" in expected:
        assert await level_6_contents(client) == expected["level 6"]
    if "level 7" in expected:
        assert await level_7_contents(client) == expected["level 7"]
    if "level 8" in expected:
        assert await level_8_contents(client) == expected["level 8"]
    if "level 9" in expected:
        assert await level_9_contents(client) == expected["level 9"]
    if "level 10" in expected:
        assert await level_10_contents(client) == expected["level 10"]
