"""Deleting a key from a full store: one table of responses, for the JavaScript and the Python client."""

import json
from urllib.parse import parse_qs, urlsplit

import pytest

from ayder.client.errors import AyderError, OutcomeUnknown
from ayder.client.kv_entries import delete_call, delete_key
from tests.client.fake_cluster import LOST, FakeCluster, answer, parameters
from tests.system.javascript.programs import HERE, run

LARGE = (1 << 53) + 1
RESPONSES = {
    "ok": answer(200, {"deleted": True}),
    "full": answer(507, {"error": "kv_full"}),
    "forbidden": answer(403, {"error": "forbidden"}),
    **{f"has{version}": answer(409, {"error": "cas_mismatch", "current": version}) for version in (0, 7, 8, LARGE)},
}
# The call, the responses, the outcome, and each request's ``cas``, or "key" if it has an idempotency key.
TABLE = [
    ("delete", "reset ok", "done", "key key"),
    ("delete", "forbidden", "not_applied", "key"),
    ("delete", "full has7 has8 ok", "done", "key 0 7 8"),
    ("delete", f"full has{LARGE} ok", "done", f"key 0 {LARGE}"),
    ("delete", "full reset has7 has0 ok", "done", "key 0 0 7 0"),
    ("delete", "full has7 reset ok", "done", "key 0 7 7"),
    ("delete", "full has7 reset has0", "done", "key 0 7 7"),
    ("delete", "full has7 reset has8", "unknown", "key 0 7 7"),
    ("delete", "full has7 reset forbidden", "unknown", "key 0 7 7"),
    ("delete", "reset full", "unknown", "key key"),
    ("delete if", "full ok", "done", "key 7"),
    ("delete if", "full has8", "not_applied", "key 7"),
    ("delete if", "full reset has0", "unknown", "key 7 7"),
    ("delete if", "reset full ok", "done", "key key 7"),
    ("delete if", "reset full has0", "unknown", "key key 7"),
]


@pytest.mark.parametrize(("kind", "script", "outcome", "requests"), TABLE)
def test_python(kind, script, outcome, requests):
    cluster = FakeCluster(a=[RESPONSES.get(step, LOST) for step in script.split()])
    call = delete_call("/kv/n", "k", "random", 7 if kind == "delete if" else None, None)
    found = "done"
    try:
        assert cluster.run(delete_key(cluster.policy(), call, if_gone=True))
    except AyderError as error:
        found = "unknown" if isinstance(error, OutcomeUnknown) else "not_applied"
    assert found == outcome
    assert ["key" if "idempotency-key" in sent.headers else parameters(sent)["cas"] for sent in cluster.asked] == requests.split()


def test_the_timeout_covers_all_attempts_on_a_key_that_keeps_changing():
    cluster = FakeCluster(a=[RESPONSES["full"], RESPONSES["has7"]])
    with pytest.raises(AyderError, match="timeout"):
        cluster.run(delete_key(cluster.policy(timeout=0.05), delete_call("/kv/n", "k", "random", None, None), if_gone=True))


@pytest.mark.slow
def test_javascript():
    def step_for(name):
        reply = RESPONSES.get(name)
        return name if reply is None else {"status": reply.status, "headers": reply.headers, "body": reply.body.decode()}

    def summary(attempt):
        _method, target, key, _body = attempt["request"].split(" ")
        return "key" if key else parse_qs(urlsplit(target).query)["cas"][0]

    table = [*TABLE, ("delete with key", "full", "not_applied", "key")]
    cases = [{"kind": kind, "steps": list(map(step_for, script.split())), "urls": ["a"]} for kind, script, _, _ in table]
    results = json.loads(run("node", HERE / "scripted_failures.mjs", input=json.dumps(cases)))
    assert [(result["outcome"], " ".join(map(summary, result["attempts"]))) for result in results] == [row[2:] for row in table]
