"""The check of the header ``Ayder-Release``."""

import re
from dataclasses import replace

import pytest

from ayder import __version__
from ayder.client.errors import Invalid, OutcomeUnknown
from ayder.client.requests.releases import release_problem
from ayder.client.requests.retry_policy import Call, json_of
from tests.client.fake_cluster import FakeCluster, answer
from tests.support.releases import ROOT

READ = Call("GET", "/read", json_of, changes=False)
WRITE = Call("POST", "/write", json_of)


def release_at(distance):
    return f"0.{int(__version__.split('.')[1]) + distance}.0"


def send(call, release):
    nodes = FakeCluster(a=replace(answer(200, {"done": 1}), headers={} if release is None else {"ayder-release": release}))
    return nodes.run(nodes.policy().execute(call))


@pytest.mark.parametrize("release", [None, "", "unknown", *map(release_at, (-1, 0, 1))])
def test_neighbouring_and_unnamed_releases_pass_silently(release, caplog):
    assert send(READ, release) == {"done": 1}
    assert not caplog.messages


def test_a_read_from_a_node_that_is_too_old_fails():
    with pytest.raises(Invalid, match="upgrade the nodes") as raised:
        send(READ, release_at(-2))
    assert raised.value.code == "not_supported"


def test_a_node_that_names_itself_but_no_release_is_too_old():
    nodes = FakeCluster(a=replace(answer(200), headers={"ayder-node": "n"}))
    with pytest.raises(Invalid, match="upgrade the nodes"):
        nodes.run(nodes.policy().execute(READ))


def test_a_write_to_a_node_that_is_too_old_may_have_happened():
    with pytest.raises(OutcomeUnknown, match="upgrade the nodes"):
        send(WRITE, release_at(-2))


def test_a_node_that_is_too_new_causes_one_warning(caplog):
    release_problem.cache_clear()
    assert [send(READ, release_at(2)) for _ in range(2)] == [{"done": 1}] * 2
    (warning,) = caplog.messages
    assert release_at(2) in warning


def test_a_node_names_its_release(ayder):
    assert ayder.api("GET", "/ready").headers["ayder-release"] == __version__


def test_the_javascript_client_knows_its_release():
    source = (ROOT / "ayder/javascript/client/retry_policy.js").read_text()
    assert re.findall(r'^const RELEASE = "(.*)";$', source, re.MULTILINE) == [__version__]
