"""``ayder status``, ``top`` and ``doctor`` at a node whose metrics need a token."""

import json

import pytest

from ayder.client import Client
from ayder.config.loading import token_hash
from tests.support.server import Server
from tests.support.waiting import HANG_S

pytestmark = pytest.mark.slow
SCOPES = {"operator": "*", "scraper": "metrics", "team": "consume:red"}


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    tokens = [{"name": name, "sha256": token_hash(name), "scopes": [scope]} for name, scope in SCOPES.items()]
    with Server(tmp_path_factory.mktemp("node"), auth__tokens=json.dumps(tokens)) as server:
        with Client(server.start(), token="operator") as client:
            for topic in ("red", "blue"):
                client.topic(topic).send("x")
        yield server.url


@pytest.mark.parametrize(("token", "has_sizes"), [("operator", True), ("scraper", True), ("team", True), ("dev", False)])
def test_status_needs_a_token_only_for_the_sizes(cli, node, monkeypatch, token, has_sizes):
    monkeypatch.setenv("AYDER_TOKEN", token)
    flags = ("--ready", "--timeout", f"{HANG_S}s")
    result = cli("status", *flags)
    (status,) = cli("status", *flags, "-o", "json").documents
    assert result.code == 0
    assert (status["log_bytes"] is not None) == has_sizes
    assert ("need a valid token" not in result.err) == has_sizes


@pytest.mark.parametrize(("token", "topics"), [("operator", {"red", "blue"}), ("scraper", {"red", "blue"}), ("team", {"red"})])
def test_top_shows_the_topics_that_its_token_may_see(cli, node, monkeypatch, token, topics):
    monkeypatch.setenv("AYDER_TOKEN", token)
    assert {row["topic"] for row in cli("top", "-n", "1", "-i", "100ms", "-o", "json").documents} == topics


@pytest.mark.parametrize("command", [("top", "-n", "1"), ("doctor",)], ids=["top", "doctor"])
def test_a_command_without_a_valid_token_fails(cli, node, command):
    result = cli(*command)
    assert (result.code, result.out) == (1, b"")
    assert "a valid token is required" in result.err
