"""On every route, tokens get the same statuses, error codes and missing actions as from the newest release."""

import re

import pytest

from tests.http.access import two_teams
from tests.http.access.route_requests import PROTECTED
from tests.support.releases import NEWEST, ROOT, released_source
from tests.system.differential.runner import run_in

pytestmark = pytest.mark.slow

TEAMS = ("red", "blue")
DATA = "produce:red-*,consume:red-*,kv:red-*"
TOKENS = [
    "*", "admin", "metrics", "schemas", "schemas:read", "schemas:write", "produce", "consume", "read", "kv", "read:red-*",
    "produce:red-*", "consume:red-*", DATA, f"{DATA},admin", f"{DATA},schemas:read", f"{DATA},schemas:write",
]  # fmt: skip
NEW_ROUTES = ("/broker/erase/outputs",)
ANONYMOUS = ["read:red-*", "admin", f"{DATA},schemas:read"]


def changes_dead_letter_topic(method, target, body):
    """The release allows this although the queue has dead letters, and all later requests would then see another queue."""
    settings = re.fullmatch(r"/broker/(queue/(red|blue)-t/\w+-g|groups/(red|blue)-g/topics/\w+-t)", target)
    return method in ("PUT", "PATCH") and settings and f"{settings[2] or settings[3]}-dead".encode() not in body


def all_requests():
    released = [route for route in PROTECTED if not route.template.endswith(NEW_ROUTES)]
    routes = sorted(released, key=lambda route: (route.method == "DELETE", route.template == "/broker/topics/{topic}"))
    valid = [request for route in routes for team in TEAMS for request in two_teams.requests_of(route, team)]
    malformed = [(method, target, b"{") for method, target, body in valid if body]
    misnamed = [(method, target.replace("blue-", "%20"), body) for method, target, body in valid if "blue-" in target]
    return [*malformed, *misnamed, *two_teams.FOR_ALL_TOPICS, *(one for one in valid if not changes_dead_letter_topic(*one))]


def all_sqs_requests():
    requests = [(operation, fields) for operation, templates in two_teams.SQS_REQUESTS.items() for fields in templates]
    # Whether a second move task can start depends on how soon the first one ends.
    repeatable = [request for request in requests if "DestinationArn" not in request[1]]
    return [two_teams.filled(request, team) for request in repeatable for team in TEAMS]


def all_cases():
    shared = {
        "setup": [request for team in TEAMS for request in two_teams.setup_requests(team)],
        "sqs_setup": [fields for team in TEAMS for fields in two_teams.sqs_setup_requests(team)],
        "requests": all_requests(),
        "sqs_requests": all_sqs_requests(),
    }
    with_tokens = [shared | {"scopes": scopes, "is_anonymous": False} for scopes in TOKENS]
    return with_tokens + [shared | {"scopes": scopes, "is_anonymous": True} for scopes in ANONYMOUS]


@pytest.mark.parametrize("third", range(3))
def test_tokens_keep_their_rights_and_statuses(third, tmp_path):
    cases = all_cases()[third::3]
    source = released_source(NEWEST, tmp_path, ("ayder", "tests/support/in_process.py"))
    released = run_in(source, "tokens", cases, tmp_path / "released.pickle")
    current = run_in(ROOT, "tokens", cases, tmp_path / "current.pickle")

    assert {200, 400, 401, 403, 404, 409} <= {status for outcomes in released for _, status, _, _ in outcomes}
    for case, expected, actual in zip(cases, released, current, strict=True):
        assert actual == expected, case["scopes"]
