"""A team's token can use its own resources on every route, and can neither read nor change another team's."""

import base64
import contextlib
import json
import re
from types import SimpleNamespace
from unittest.mock import ANY

import pytest

from ayder.config.auth_settings import SCOPE, AccessKeyConfig
from ayder.http.authentication.auth import Principal
from ayder.http.handlers import erase
from ayder.http.routes import table
from ayder.http.sqs.dispatch import OPERATIONS
from tests.http.access import two_teams
from tests.http.access.route_requests import grant, name_of
from tests.http.access.two_teams import CLUSTER, LISTS, REQUESTS, SQS_REQUESTS, filled, requests_of, scopes_of
from tests.support.in_process import running, scoped_tokens
from tests.support.sqs import Sqs, arn
from tests.support.waiting import until

TEAMS = ("red", "blue")


def routes_in(names):
    return [route for route in table() if name_of(route) in names]


@contextlib.asynccontextmanager
async def shared_node(directory):
    """Yield the clients of the operator and of team red. Each team has created its resources with its own token."""
    async with running(
        scoped_tokens(), topics__default_partitions=1, storage__log="aof", storage__data_dir=directory
    ) as operator:
        grant(operator, red=scopes_of("red"), blue=scopes_of("blue"))
        for team in TEAMS:
            for request in two_teams.setup_requests(team):
                await operator.holding(team).call(*request, ok=200)
            await until(lambda team=team: operator.node.broker.topic(f"{team}-out").partitions[0].next_offset)
        yield operator, operator.holding("red")


def test_every_route_and_sqs_operation_is_classified():
    classes = (two_teams.PUBLIC, two_teams.SQS, CLUSTER, LISTS, two_teams.FILTERED, REQUESTS)
    assert sorted(name for names in classes for name in names) == sorted(map(name_of, table()))
    assert {name_of(route) for route in table() if route.scope is None} == two_teams.PUBLIC | two_teams.SQS
    assert {*SQS_REQUESTS, "ListQueues", "CancelMessageMoveTask"} == set(OPERATIONS)


async def test_a_team_is_refused_on_every_route_to_another_teams_resources(tmp_path):
    async with shared_node(tmp_path) as (operator, red):
        for team in TEAMS:  # so that only requests write to the log
            await operator.post(f"/streams/{team}-s/pause")
        log_index = operator.node.broker.applied_index
        for route in routes_in(REQUESTS):
            for method, target, body in requests_of(route, "blue"):
                reply = await red.call(method, target, body, ok=403)
                names = set(re.findall(r"blue[\w-]*", reply.body.decode()))
                assert names <= set(re.findall(r"blue[\w-]*", target + body.decode())), (target, reply)
        assert operator.node.broker.applied_index == log_index


@pytest.mark.sampled
@pytest.mark.parametrize("route", routes_in(REQUESTS), ids=name_of)
async def test_the_same_requests_work_on_a_teams_own_resources(route, tmp_path):
    async with shared_node(tmp_path) as (_, red):
        for request in requests_of(route, "red"):
            reply = await red.call(*request)
            assert reply.status in (200, 409), (request, reply)  # the receipts are made up, and the schema is in use
            assert b"blue" not in reply.body


@pytest.mark.parametrize("scopes", [scopes_of("red"), tuple(f"{action}:*" for action in two_teams.ACTIONS)], ids=["red", "any"])
async def test_no_pattern_allows_what_concerns_the_whole_cluster(scopes):
    requests = [request for route in routes_in(CLUSTER) for request in requests_of(route, "red")]
    async with running(scoped_tokens(team=",".join(scopes))) as operator:
        for request in (*requests, *two_teams.FOR_ALL_TOPICS):
            reply = await operator.holding("team").call(*request, ok=403)
            assert reply.json()["scope"] == "admin"


async def test_lists_and_suggestions_leave_out_the_other_team(tmp_path):
    async with shared_node(tmp_path) as (operator, red):
        for team in TEAMS:
            await operator.post("/broker/commit", filled(two_teams.COMMIT, team) | {"group": "shared"})
        targets = [f"{route.template}?limit=1" for route in routes_in(LISTS)]
        for target in (*targets, "/broker/groups/shared", "/broker/records?topics=*"):
            assert b"blue" in (await operator.call("GET", target, ok=200)).body
            shown = (await red.call("GET", target, ok=200)).body
            assert b"red-" in shown, target
            assert b"blue" not in shown, target

        await operator.produce("red_secret", b"1")
        assert "red_secret" in (await operator.get("/broker/topics/red-secret", ok=404))["message"]
        assert b"red_secret" not in (await red.call("DELETE", "/broker/topics/red-secret", ok=404)).body


async def test_a_shared_group_lists_only_the_teams_own_members(tmp_path):
    async with shared_node(tmp_path) as (operator, red):
        for team in TEAMS:
            await operator.holding(team).call("PUT", f"/broker/groups/shared/members/{team}-m", {"topics": "*-t"}, ok=200)
        await operator.call("PUT", "/broker/groups/shared/members/both", {"topics": "*-out"}, ok=200)
        assert len((await operator.get("/broker/groups/shared"))["members"]) == 3
        assert (await red.get("/broker/groups/shared"))["members"] == [
            {"member": "both", "topics": ["red-out"], "partitions": {"red-out": [0]}, "silent_ms": ANY},
            {"member": "red-m", "topics": ["red-t"], "partitions": {"red-t": [0]}, "silent_ms": ANY},
        ]


async def test_naming_the_other_teams_member_changes_nothing(tmp_path):
    async with shared_node(tmp_path) as (operator, red):
        commit = filled(two_teams.COMMIT, "blue") | {"member": "blue-m@1.1.1"}
        await red.post("/broker/commit", commit, ok=403)
        assert (await red.post("/broker/commit", commit | {"topic": "red-t"}))["ignored"]
        group = await operator.get("/broker/groups/blue-readers")
        assert [topic["topic"] for topic in group["topics"]] == ["blue-t"]


async def test_an_assignment_or_a_consumers_name_does_not_reach_the_other_teams_topic(tmp_path):
    async with shared_node(tmp_path) as (operator, red):
        blue = operator.holding("blue")
        name = {b"ayder-consumer": b"red-1;group=blue-new"}
        await red.call("GET", "/broker/records?topics=*&group=blue-new", headers=name, ok=200)
        await red.call("POST", "/broker/commit", filled(two_teams.COMMIT, "blue"), headers=name, ok=403)
        offer = (await blue.call("PUT", "/broker/groups/blue-new/members/m", {"topics": "blue-t"}, ok=200)).json()
        assert offer["partitions"] == {"blue-t": [0]}

        target = f"/broker/records?topics=*&group=blue-new&assignment={offer['assignment']}"
        assert (await blue.get(target))["count"] == 1
        assert (await red.get(target))["count"] == 0


async def test_a_name_that_the_other_team_has_taken_is_reported_as_taken(tmp_path):
    async with shared_node(tmp_path) as (operator, red):
        table_of_red = {"source": {"topic": "red-t"}, "into": {"kv": "blue-table", "by_record_key": True}}
        await operator.call("PUT", "/streams/copy", table_of_red, ok=200)
        for status, *request in [
            (403, "PUT", "/schedules/blue-s", filled(two_teams.SCHEDULE, "red")),
            (409, "PUT", "/streams/blue-s", filled(two_teams.STREAM, "red")),
            (403, "DELETE", "/streams/blue-s"),
            (403, "DELETE", "/streams/copy"),
            (403, "DELETE", "/broker/groups/blue-g"),
        ]:
            reply = await red.call(*request, ok=status)
            assert "is taken" in reply.json()["message"]
            assert "scope" not in reply.json()["message"]
            assert b"blue-t" not in reply.body


async def test_a_403_names_the_narrowest_scope(tmp_path):
    async with shared_node(tmp_path) as (_, red):
        for method, target, scope in [
            ("DELETE", "/broker/topics/blue-t", "admin:blue-t"),
            ("GET", "/schemas/blue-s", "schemas:read:blue-s"),
            ("DELETE", "/schemas/blue-s", "schemas:write:blue-s"),
        ]:
            assert (await red.call(method, target, ok=403)).json()["scope"] == scope


async def test_a_team_may_keep_a_shared_schema_that_the_operator_has_attached(tmp_path):
    async with shared_node(tmp_path) as (operator, red):
        await operator.post("/broker/topics", {"name": "red-typed", "schema": {"name": "blue-s"}})
        await red.post("/broker/topics", {"name": "red-typed", "schema": {"name": "blue-s"}})
        assert (await red.get("/schemas/ids/2"))["name"] == "blue-s"

        refused = await operator.holding("blue").call("DELETE", "/schemas/blue-s", ok=409)
        assert refused.json()["topics"] == ["blue-t"]


async def test_deleting_a_schema_does_not_name_the_other_teams_queries(tmp_path):
    async with shared_node(tmp_path) as (operator, red):
        query = {"source": filled(two_teams.DECODED, "red"), "into": {"topic": "blue-out"}}
        await operator.call("PUT", "/streams/blue-copy", query, ok=200)
        assert b"blue-copy" in (await operator.call("DELETE", "/schemas/red-s", ok=409)).body
        refused = await red.call("DELETE", "/schemas/red-s", ok=409)
        assert refused.json()["streams"] == ["red-s"]
        assert b"blue" not in refused.body


async def test_an_erasure_reaches_the_other_teams_copies_without_naming_them(tmp_path):
    async with shared_node(tmp_path) as (operator, red):
        await operator.call("PUT", "/streams/blue-copy", {"source": {"topic": "red-t"}, "into": {"topic": "blue-copy"}}, ok=200)
        await until(lambda: operator.node.broker.topic("blue-copy").partitions[0].next_offset)
        queue = "/broker/queue/red-t/blue-g"
        await operator.call("PUT", queue, {"dead_letter": "blue-dead"}, ok=200)
        [job] = (await operator.post(f"{queue}/receive"))["messages"]
        await operator.post(f"{queue}/dead-letter", {"receipts": [job["receipt"]]})

        async def topics_with_the_key():
            topics = ("blue-copy", "blue-dead", "blue-t")
            return [topic for topic in topics if (await operator.get(f"/broker/topics/{topic}/records?key=k"))["messages"]]

        assert len(await topics_with_the_key()) == 3
        erasure = await red.post("/broker/erase", {"keys": ["k"], "topics": ["red-t"]})
        assert await topics_with_the_key() == ["blue-t"]

        status = f"/broker/erase/{erasure['id']}"
        assert sorted(erasure["topics"]) == ["red-out", "red-t"]
        assert (await red.get(status))["topics"] == erasure["topics"]
        assert sorted((await operator.get(status))["topics"]) == ["blue-copy", "blue-dead", "red-out", "red-t"]


async def test_an_incomplete_erasure_names_only_the_teams_own_queries_and_tables(monkeypatch, tmp_path):
    reports = [SimpleNamespace(rows=1, namespace=f"{team}-n", stream=f"{team}-s") for team in TEAMS]
    monkeypatch.setattr(erase, "unchecked_rows", lambda *_: reports)
    async with shared_node(tmp_path) as (operator, red):
        erasure = await red.post("/broker/erase", {"keys": ["k"], "topics": ["red-t"]})
        status = await red.get(f"/broker/erase/{erasure['id']}")
        assert "'red-n' of query 'red-s'" in status["incomplete"]
        assert "blue" not in json.dumps([erasure, status])

        grant(operator, admin=("admin",))
        status = await operator.holding("admin").get(f"/broker/erase/{erasure['id']}")
        assert "'blue-n' of query 'blue-s'" in status["incomplete"]


@pytest.mark.slow
@pytest.mark.parametrize("auto_create", [True, False])
async def test_sqs_operations_work_only_on_a_teams_own_queues(auto_create):
    async with running(scoped_tokens(), topics__auto_create=auto_create) as operator:
        keys = {AccessKeyConfig(access_key_id=team, secret_file="-", scopes=scopes_of(team)): b"secret" for team in TEAMS}
        operator.application._context.authenticator.reload_access_keys(keys)
        for team in TEAMS:
            await operator.post("/broker/topics", {"name": f"{team}-out"})
            for fields in two_teams.sqs_setup_requests(team):
                await Sqs(operator, (team, "secret")).ok("CreateQueue", **fields)

        red = Sqs(operator, ("red", "secret"))
        assert [url.rpartition("/")[2] for url in (await red.ok("ListQueues"))["QueueUrls"]] == ["red-dlq", "red-q"]
        handle = base64.b64encode(json.dumps({"taskId": "1", "sourceArn": arn("blue-dlq")}).encode()).decode()
        assert await red.error("CancelMessageMoveTask", TaskHandle=handle) == "AccessDeniedException"
        for operation, templates in SQS_REQUESTS.items():
            for template in templates:
                assert await red.error(operation, **filled(template, "blue")) == "AccessDeniedException"
                reply = await red.request(operation, filled(template, "red"))
                may_fail = "ReceiptHandle" in template or "DestinationArn" in template  # a made-up handle, a second move task
                assert reply.status == 200 or (may_fail and reply.status == 400), reply


@pytest.mark.parametrize(
    ("wider", "narrower"),
    [
        ("admin", "admin:*"),
        ("admin:*", "admin:a-*"),
        ("schemas", "schemas:write:a-*"),
        ("schemas:read", "schemas:read:a:b"),
        ("schemas:write:a*", "schemas:write:a-*"),
    ],
)
def test_narrowing_a_scope_counts_as_losing_one(wider, narrower):
    assert Principal("t", (wider,)).includes(Principal("t", (narrower,)))
    assert not Principal("t", (narrower,)).includes(Principal("t", (wider,)))


@pytest.mark.parametrize("scope", ["admin:", "manage", "manage:a", "schemas:a-*", "schemas:*", "schemas:read:", "schemas:reader"])
def test_malformed_scopes_are_rejected(scope):
    assert not SCOPE.fullmatch(scope)
