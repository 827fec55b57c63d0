"""``ayder doctor`` compares the members' state hashes, through whichever node it is given."""

import pytest

from ayder.cli.commands.admin.diagnosis import findings
from tests.support.releases import NEWEST, old_code, released_source
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster

DIVERGE = """
from ayder.broker.state.machine import StateMachine
extend = StateMachine._extend_hash
StateMachine._extend_hash = lambda self, entry, effects, decisions: extend(self, entry, effects, decisions.replace(b"odd", b""))
"""
"""Makes a node disagree with the others about any command that contains "odd"."""


@pytest.mark.parametrize(
    ("hashes", "state", "text"),
    [
        ({"96": "x", "128": "y", "140": "other"}, "ok", "a, b agree"),
        ({"96": "x", "128": "other", "140": "other"}, "problem", "a and b at index 128"),
        ({"96": "x", "128": "y", "130": "other"}, "problem", "a and b at index 130"),
        ({"64": "other"}, "warning", "b was not compared"),
    ],
)
def test_only_hashes_of_the_same_index_are_compared(hashes, state, text):
    members = {"a": {"96": "x", "128": "y", "130": "z"}, "b": hashes}
    reports = [{"node_id": name, "error": None, "resources": [], "state_hashes": own} for name, own in members.items()]
    (finding,) = [finding for finding in findings({"reports": reports}) if finding.subject == "state"]
    assert finding.state == state
    assert text in finding.text


def test_a_member_that_times_out_is_a_warning_although_the_others_agree():
    reports = [{"node_id": name, "error": None, "resources": [], "state_hashes": {"96": "x"}} for name in "ab"]
    reports.append({"node_id": "c", "error": "the request timed out", "resources": [], "state_hashes": {}})

    found = [finding[::2] for finding in findings({"reports": reports}) if finding.subject == "state"]

    assert found == [
        ("ok", "the state hashes of a, b agree"),
        ("warning", "the state of c was not compared: the request timed out"),
    ]


@pytest.mark.slow
def test_a_member_that_diverges_is_reported(tmp_path, tmp_path_factory, cli):
    def state_findings(name):
        result = cli("doctor", "--json", "-s", cluster.advertised_url(name))
        return " ".join(f"{one['state']}: {one['text']}" for one in result.documents if one["subject"] == "state")

    with Cluster(tmp_path) as cluster:
        cluster.startup_code = {"n2": old_code(released_source(NEWEST, tmp_path_factory.mktemp("released"))), "n3": DIVERGE}
        cluster.start()
        cluster.wait_agreed()
        wait_for(lambda: state_findings("n1") == "ok: the state hashes of n1, n2, n3 agree")

        for _ in range(40):
            cluster.call_until_done("POST", "/broker/topics/odd/produce", b"1")
        cluster.wait_agreed()
        assert "32" in cluster.client("n1").get("/admin/checkup")["state_hashes"]
        assert "problem: the state hashes differ between n1 and n3" in state_findings("n1")
        assert "n1 and n2" not in state_findings("n1")
        wait_for(lambda: "n3 and n2" in state_findings("n3"))

        cluster.kill("n3")
        assert "warning: the state of n3 was not compared" in state_findings("n1")
        top = cli("top", "-n", "1", "-i", "100ms", "--tokens", "-s", cluster.advertised_url("n1"))
        assert "not counted on n3" in top.err
