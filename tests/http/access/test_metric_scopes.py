"""Who may scrape ``/metrics``, and which series each client gets."""

import json
import random
from fnmatch import fnmatchcase

import pytest

from ayder.config import launch
from ayder.config.loading import load_config, token_hash
from ayder.http.access import metric_scopes
from ayder.http.handlers.admin import metrics as handlers
from ayder.node.monitoring.metrics import LABELLED
from tests.http.scrapes import scrape
from tests.http.webhooks.hooks import URL_SECRET, configured, entry, secret_file, send
from tests.support.in_process import running, scoped_tokens, started

TOPICS = ("red-a", "red-b", "blue-a", "blue-b")
NAMING_LABELS = {"topic", "group", "stream", "hook"}
OWN = f'[[auth.tokens]]\nname = "own"\nsha256 = "{token_hash("own")}"\n'
LEGACY = {"RF_BEARER_TOKENS": "own"}
EVERYTHING, NO_NAMES, REFUSED = "everything", "no names", "refused"


def named(series):
    """Return the metric and the labels of each series that names something."""
    return {(name, labels) for name, values in series.items() for labels in values if NAMING_LABELS & dict(labels).keys()}


def topics_in(series, metric):
    return {dict(labels)["topic"] for labels in series.get(metric, ())}


async def add_readers(client, topic):
    await client.produce(topic, b"{}", b"{}")
    await client.call("PUT", f"/broker/queue/{topic}/workers", {}, ok=200)
    await client.post("/broker/commit", {"topic": topic, "group": "readers", "partition": 0, "offset": 0})


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("toml", "environment", "without_token", "with_wrong_token"),
    [
        ("", {}, EVERYTHING, EVERYTHING),
        ("auth.insecure_dev = true", {}, EVERYTHING, EVERYTHING),
        ("auth.insecure_dev = true\n" + OWN, {}, REFUSED, REFUSED),
        ("auth.insecure_dev = true\n" + OWN.replace('name = "own"', 'name = "dev"'), {}, REFUSED, REFUSED),
        (OWN, {}, REFUSED, REFUSED),
        ('http.host = "0.0.0.0"', {}, REFUSED, REFUSED),
        ('http.host = "0.0.0.0"', {"RF_BEARER_TOKENS": ","}, REFUSED, REFUSED),
        ('auth.anonymous_scopes = ["read"]\n' + OWN, {}, REFUSED, REFUSED),
        ('auth.anonymous_scopes = ["metrics"]\n' + OWN, {}, EVERYTHING, REFUSED),
        ('auth.skip_prefixes = ["/metrics"]\n' + OWN, {}, EVERYTHING, EVERYTHING),
        ("", LEGACY, NO_NAMES, REFUSED),
        ("", LEGACY | {"RF_AUTH_SKIP_PREFIXES": "/metrics"}, EVERYTHING, EVERYTHING),
        ("", LEGACY | {"AYDER_AUTH__TOKENS": f'[{{name = "own", sha256 = "{token_hash("own")}"}}]'}, REFUSED, REFUSED),
    ],
)
async def test_the_tokens_of_a_node_decide_who_may_scrape(tmp_path, toml, environment, without_token, with_wrong_token):
    flags = {"storage.log": "memory", "storage.data_dir": str(tmp_path)}
    config, generated = launch.with_token(load_config(flags, environment, toml))
    has_own = any(token.sha256 == token_hash("own") for token in config.auth.tokens)

    async def outcome(client):
        reply = await client.call("GET", "/metrics")
        if reply.status == 401:
            return REFUSED
        assert b"\nayder_http_requests_total " in reply.body
        return EVERYTHING if b"payroll" in reply.body else NO_NAMES

    async with started(config) as node:
        operator = node.client.holding(generated or ("own" if has_own else "dev"))
        await add_readers(operator, "payroll")
        outcomes = [await outcome(client) for client in (operator, operator.holding(""), operator.holding("wrong"))]
    assert outcomes == [EVERYTHING, without_token, with_wrong_token]
    assert any("/metrics stays public" in warning for warning in config.warnings) == (without_token == NO_NAMES)


def drawn_scopes(draw):
    patterns = ("red-*", "blue-*", "*-a", "red-b", "*", "_*")
    actions = ("produce", "consume", "read", "admin", "kv")
    return [f"{draw.choice(actions)}:{draw.choice(patterns)}" for _ in range(draw.randint(1, 3))]


def model_may_see(scopes, labels):
    def has(actions, topic):
        return any(action in actions and fnmatchcase(topic, pattern) for action, pattern in (one.split(":") for one in scopes))

    if "stream" in labels:
        return has({"consume"}, "red-a") and has({"produce"}, "red-b")
    return "topic" in labels and has({"produce", "consume", "read", "admin"}, labels["topic"])


@pytest.mark.slow
async def test_a_token_gets_exactly_the_series_whose_names_it_may_see(tmp_path):
    draw = random.Random(0)
    teams = {f"team{number}": drawn_scopes(draw) for number in range(30)} | {"pipeline": ["consume:red-a", "produce:red-b"]}
    tables = [
        f'[[auth.tokens]]\nname = "{name}"\nsha256 = "{token_hash(name)}"\nscopes = {json.dumps(scopes)}\n'
        for name, scopes in (teams | {"scraper": ["metrics"], "operator": ["admin"]}).items()
    ]
    hook = entry("in", name="shop", topic="blue-a", scheme="url", secret_files=[secret_file(tmp_path, "url", URL_SECRET)])
    async with configured(tmp_path, "\n" + "".join(tables) + hook) as node:
        client = node.client
        for topic in TOPICS:
            await add_readers(client, topic)
        await send(client, f"/hooks/shop/{URL_SECRET}", b"{}", {})
        await client.call("PUT", "/streams/copy", {"source": {"topic": "red-a"}, "into": {"topic": "red-b"}}, ok=200)
        complete = await scrape(client)
        assert {label for _, labels in named(complete) for label in dict(labels)} >= NAMING_LABELS

        for name in ("scraper", "operator"):
            assert named(await scrape(client.holding(name))) == named(complete)
        for name, scopes in teams.items():
            series = await scrape(client.holding(name))
            assert named(series) == {one for one in named(complete) if model_may_see(scopes, dict(one[1]))}, scopes
            assert series["ayder_topics"] == complete["ayder_topics"]


async def test_the_series_beyond_the_limit_never_include_another_teams(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_LABELS", 2)
    async with running(scoped_tokens(blue="consume:blue-*", underscore="consume:_*", reader="read")) as client:
        for topic in TOPICS:
            await add_readers(client, topic)
        blue, underscore, reader = [await scrape(client.holding(name)) for name in ("blue", "underscore", "reader")]
    assert topics_in(blue, "ayder_topic_records_in_total") == {"blue-a", "blue-b"}
    assert "_other" not in topics_in(blue, "ayder_queue_paused")
    assert named(underscore) == set()
    assert "_other" in topics_in(reader, "ayder_queue_paused")


def test_every_label_is_either_open_or_checked():
    """If this fails, decide in ``metric_scopes.py`` who may see the values of the new label."""
    for metric in LABELLED.values():
        assert set(metric.labels) - metric_scopes._OPEN_LABELS <= {"topic", "stream", "hook"}
        assert "group" not in metric.labels or "topic" in metric.labels
