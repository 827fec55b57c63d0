"""The retry policy, without sockets: redirects, failover, Retry-After, retries and unknown outcomes."""

import pytest

from ayder.client.errors import Conflict, Forbidden, Invalid, NotFound, OutcomeUnknown, Unavailable
from ayder.client.requests.plans import Broken, Reply, Unreachable
from ayder.client.requests.retry_policy import Call, json_of
from tests.client.fake_cluster import BUSY, DOWN, LOST, FakeCluster, answer, names, parameters

DONE = answer(200, {"done": 1})
WRITE = Call("POST", "/write", json_of, {"partition": 0, "key": None}, b"body", {"idempotency-key": "k"})
READ = Call("GET", "/read", json_of, changes=False)


def test_a_request_has_token_parameters_and_body() -> None:
    nodes = FakeCluster(a=DONE)
    assert nodes.run(nodes.policy().execute(WRITE)) == {"done": 1}
    (asked,) = nodes.asked
    assert (asked.method, asked.url, asked.body) == ("POST", "http://a:80/write?partition=0", b"body")
    assert asked.headers == {"authorization": "Bearer secret", "idempotency-key": "k"}


@pytest.mark.parametrize("status", [307, 503])
def test_the_client_follows_and_remembers_the_leader(status: int) -> None:
    nodes = FakeCluster(a=names("http://c:80/", status), b=names("http://c:80", status), c=DONE)
    rules = nodes.policy("a")
    nodes.run(rules.execute(WRITE))
    nodes.run(rules.execute(READ))
    assert nodes.order == "a c c"
    assert nodes.now < 1000.1


def test_a_redirect_that_is_not_from_a_node_is_not_followed() -> None:
    stranger = Reply(307, {"location": "http://elsewhere/write"}, b'{"leader_url":"http://elsewhere"}')
    nodes = FakeCluster(a=stranger, elsewhere=DONE)
    with pytest.raises(Invalid, match="was not followed"):
        nodes.run(nodes.policy("a").execute(WRITE))
    assert nodes.order == "a"


def test_a_redirect_from_https_to_http_is_not_followed() -> None:
    nodes = FakeCluster(b=DONE)
    nodes.nodes["https://a:443"] = lambda asked: DONE if parameters(asked).get("forward") else names("http://b:80")
    rules = FakeCluster.policy(nodes, "ignored")
    rules._nodes = type(rules._nodes)(["https://a"], lambda: 0.0)
    assert nodes.run(rules.execute(WRITE)) == {"done": 1}
    assert nodes.order == "a a"


def test_followers_forward_when_the_leader_is_unreachable() -> None:
    """As with containers, the nodes know each other by names that the client cannot resolve."""
    nodes = FakeCluster(a=lambda asked: DONE if parameters(asked).get("forward") else names("http://inside"))
    rules = nodes.policy("a")
    nodes.run(rules.execute(WRITE))
    assert nodes.order == "a inside a"
    nodes.run(rules.execute(READ))
    assert nodes.order == "a inside a a"


def test_no_retry_when_every_certificate_is_rejected() -> None:
    stranger = Unreachable("[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed")
    nodes = FakeCluster(a=stranger, b=stranger)
    with pytest.raises(Unavailable, match="verify failed"):
        nodes.run(nodes.policy().execute(WRITE))
    assert nodes.order == "a b"
    nodes = FakeCluster(a=stranger, b=[DOWN, DONE])
    assert nodes.run(nodes.policy().execute(WRITE)) == {"done": 1}


def test_failover_is_immediate_when_a_node_is_down() -> None:
    nodes = FakeCluster(a=DOWN, b=DONE)
    nodes.run(nodes.policy().execute(WRITE))
    assert nodes.now < 1000.1


def test_retry_after_is_honoured() -> None:
    nodes = FakeCluster(a=[BUSY, DONE], b=[BUSY, DONE])
    nodes.run(nodes.policy().execute(WRITE))
    assert nodes.order == "a b a"
    assert 1001.0 <= nodes.now < 1001.1


def test_a_write_that_gets_429_is_retried_with_its_key_after_a_pause() -> None:
    full = Reply(429, {"retry-after": "1"}, b'{"error":"memory_full","outcome":"not_applied"}')
    nodes = FakeCluster(a=[full, full, DONE])
    assert nodes.run(nodes.policy("a").execute(WRITE)) == {"done": 1}
    assert [one.headers["idempotency-key"] for one in nodes.asked] == ["k"] * 3
    assert nodes.now >= 1002.0


@pytest.mark.parametrize("timeout", [0.5, 2.55, 10])
@pytest.mark.parametrize("third", [names("http://a:80"), names("http://a:80", 503), DOWN], ids=["307", "503", "down"])
def test_the_leaders_rejection_is_raised_instead_of_a_followers_redirect(third, timeout) -> None:
    full = Reply(503, {"retry-after": "1"}, b'{"error":"storage_full","outcome":"not_applied"}')
    nodes = FakeCluster(a=full, b=names("http://a:80"), c=third)
    with pytest.raises(Unavailable, match="storage_full"):
        nodes.run(nodes.policy(timeout=timeout).execute(WRITE))


def test_redirects_to_a_dead_leader_are_retried_with_backoff() -> None:
    followers = [names("http://a:80")] * 20 + [names("http://b:80")]
    nodes = FakeCluster(a=DOWN, b=[*followers[:5], DONE], c=followers)
    nodes.run(nodes.policy().execute(WRITE))
    assert len(nodes.asked) < 40


def test_a_redirect_loop_is_retried_with_backoff() -> None:
    nodes = FakeCluster(a=names("http://b:80"), b=names("http://a:80"))
    with pytest.raises(Unavailable):
        nodes.run(nodes.policy(timeout=10).execute(WRITE))
    assert len(nodes.asked) < 250


def test_an_unknown_outcome_is_retried_with_the_same_request() -> None:
    nodes = FakeCluster(a=[LOST, answer(504, {"error": "commit_timeout"}), answer(500), DONE])
    assert nodes.run(nodes.policy().execute(WRITE)) == {"done": 1}
    assert len({(one.url, one.body, tuple(one.headers.items())) for one in nodes.asked}) == 1


def test_the_client_backs_off_from_a_node_that_timed_out() -> None:
    nodes = FakeCluster(a=Broken("silent", silent=True), b=DONE)
    rules = nodes.policy()
    nodes.run(rules.execute(WRITE))
    nodes.run(rules.execute(WRITE))
    assert nodes.order == "a b b"


def test_without_an_idempotency_key_nothing_is_sent_twice() -> None:
    once = Call("POST", "/write", json_of, repeatable=False)
    nodes = FakeCluster(a=LOST, b=DONE)
    with pytest.raises(OutcomeUnknown) as caught:
        nodes.run(nodes.policy().execute(once))
    assert nodes.order == "a"
    assert not caught.value.can_repeat
    with pytest.raises(RuntimeError, match="twice"):
        caught.value.repeat()
    down = FakeCluster(a=DOWN, b=BUSY, c=DONE)  # these attempts had no effect, so they are retried
    assert down.run(down.policy().execute(once)) == {"done": 1}


def test_an_unknown_outcome_stays_unknown_until_it_is_decided() -> None:
    nodes = FakeCluster(a=[LOST, BUSY])
    with pytest.raises(OutcomeUnknown) as caught:
        nodes.run(nodes.policy(timeout=5).execute(WRITE))
    assert caught.value.code == "no_quorum"
    nodes.nodes["http://a:80"] = DONE
    assert caught.value.repeat() == {"done": 1}
    assert {one.headers["idempotency-key"] for one in nodes.asked} == {"k"}


@pytest.mark.parametrize(("status", "error"), [(401, OutcomeUnknown), (404, OutcomeUnknown), (409, Conflict), (400, Invalid)])
def test_a_time_dependent_rejection_leaves_an_earlier_attempt_unknown(status: int, error: type[Exception]) -> None:
    nodes = FakeCluster(a=[LOST, answer(status, {"error": "x"})])
    with pytest.raises(error):
        nodes.run(nodes.policy().execute(WRITE))


@pytest.mark.parametrize(
    ("status", "error"),
    [(400, Invalid), (401, Forbidden), (403, Forbidden), (404, NotFound), (409, Conflict), (410, NotFound), (422, Invalid),
     (507, Unavailable)],
)  # fmt: skip
def test_rejections_are_raised_at_once_with_their_details(status: int, error: type[Exception]) -> None:
    nodes = FakeCluster(
        a=answer(status, {"ok": False, "error": "why", "message": "because", "outcome": "not_applied", "current": 3})
    )
    with pytest.raises(error) as caught:
        nodes.run(nodes.policy().execute(WRITE))
    assert (caught.value.code, caught.value.status, caught.value.details) == ("why", status, {"current": 3})
    assert str(caught.value) == "because (why)"
    assert len(nodes.asked) == 1


def test_a_read_never_has_an_unknown_outcome() -> None:
    nodes = FakeCluster(a=LOST)
    with pytest.raises(Unavailable):
        nodes.run(nodes.policy(timeout=3).execute(READ))
    assert 1002 < nodes.now <= 1003
    assert len(nodes.asked) < 15


def test_no_attempt_exceeds_the_timeout() -> None:
    nodes = FakeCluster(a=[BUSY, BUSY, DONE])
    nodes.run(nodes.policy(timeout=4).execute(WRITE))
    assert [round(one.silence_s) for one in nodes.asked] == [4, 3, 2]


def test_addresses_are_checked() -> None:
    from ayder.client.requests.nodes import address

    assert address("localhost:1109") == "http://localhost:1109"
    assert address("https://[::1]/") == "https://[::1]:443"
    for wrong in ("", "ftp://a", "http://a/path", "http://user@a"):
        with pytest.raises(ValueError):
            address(wrong)


def test_a_502_from_a_proxy_is_retried_and_leaves_the_outcome_unknown():
    bad_gateway = Reply(502, {}, b"<html>502 Bad Gateway</html>")
    nodes = FakeCluster(a=[bad_gateway, DONE])
    assert nodes.run(nodes.policy("a").execute(WRITE)) == {"done": 1}
    assert [asked.headers["idempotency-key"] for asked in nodes.asked] == ["k", "k"]
    nodes = FakeCluster(a=bad_gateway)
    with pytest.raises(OutcomeUnknown):
        nodes.run(nodes.policy("a").execute(WRITE))
    with pytest.raises(Unavailable):
        nodes.run(nodes.policy("a").execute(READ))


def send_three(nodes: FakeCluster, *given: str) -> str:
    policy = nodes.policy(*given)
    for _ in range(3):
        nodes.run(policy.execute(Call("POST", "/x", str)))
    return nodes.order


def test_a_forwarded_response_leads_to_a_known_leader() -> None:
    assert send_three(FakeCluster(a=answer(200, ayder_leader="http://b"), b=answer(200))) == "a b b"


@pytest.mark.parametrize("leader", ["http://b", "not://an address"])
def test_a_forwarded_response_does_not_introduce_an_address(leader: str) -> None:
    assert send_three(FakeCluster(a=answer(200, ayder_leader=leader), b=answer(200)), "a") == "a a a"


def test_a_known_leader_that_is_unreachable_is_not_tried_for_every_request() -> None:
    assert send_three(FakeCluster(a=answer(200, ayder_leader="http://b"), b=DOWN)) == "a b a a"


@pytest.mark.parametrize("failure", [DOWN, LOST])
def test_a_load_balancer_is_enough_when_the_leaders_own_address_does_not_work(failure: Exception) -> None:
    def balancer(asked):
        return answer(200, ayder_leader="http://b") if "forward" in parameters(asked) else names("http://b")

    assert send_three(FakeCluster(a=balancer, b=failure), "a").endswith("a a a")


SLOW_READ = Call("GET", "/read", json_of, changes=False, wait_s=600)


@pytest.mark.parametrize("failure", [BUSY, DOWN, LOST])
def test_the_allowance_for_slow_work_is_not_spent_on_retries(failure: Reply | Exception) -> None:
    nodes = FakeCluster(a=failure)
    with pytest.raises(Unavailable):
        nodes.run(nodes.policy(timeout=3).execute(SLOW_READ))
    assert len(nodes.asked) > 1
    assert nodes.now <= 1003.1


def test_a_slow_request_that_fails_late_is_retried() -> None:
    def fail_late_once(asked: object) -> Reply | Exception:
        nodes.now += 100
        return LOST if len(nodes.asked) == 1 else DONE

    nodes = FakeCluster(a=fail_late_once)
    assert nodes.run(nodes.policy(timeout=3).execute(SLOW_READ)) == {"done": 1}


@pytest.mark.parametrize("timeout", [2, 3.5, 30])
@pytest.mark.parametrize(("survivor", "code"), [([BUSY], "no_quorum"), ([BUSY, DOWN], "")])
def test_unreachable_nodes_do_not_hide_a_lost_quorum(survivor, code, timeout) -> None:
    nodes = FakeCluster(a=list(survivor), b=DOWN, c=DOWN)
    with pytest.raises(Unavailable) as raised:
        nodes.run(nodes.policy(timeout=timeout).execute(READ))
    assert raised.value.code == code


@pytest.mark.parametrize(("call", "kind", "code"), [(READ, Unavailable, "no_quorum"), (WRITE, OutcomeUnknown, "")])
def test_a_read_that_times_out_waiting_for_a_leader_reports_the_lost_quorum(call, kind, code) -> None:
    nodes = FakeCluster(a=[BUSY, Broken("timed out", silent=True)])
    with pytest.raises(kind) as raised:
        nodes.run(nodes.policy().execute(call))
    assert raised.value.code == code


@pytest.mark.parametrize("status", [429, 503])
def test_retry_after_delays_only_the_call_that_got_it(status) -> None:
    nodes = FakeCluster(a=DONE)
    policy = nodes.policy()
    poll = policy.execute(SLOW_READ)
    next(poll)
    assert poll.send(answer(status, retry_after="20")).seconds == 20
    nodes.run(policy.execute(WRITE))
    assert nodes.now < 1001
