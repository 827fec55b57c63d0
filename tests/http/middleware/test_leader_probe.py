"""A follower blames the leader's address only if the leader is alive and something else answers there, or nothing does."""

import math

import pytest
import trio

from ayder.http.messages import Response
from ayder.http.middleware.leader_probe import Leader, LeaderProbe
from ayder.http.upstream.connection import UpstreamError

ELECTION_TIMEOUT_S = 10
READY = Response(200, b'{"ready":true}', headers=((b"ayder-node", b"a"),))
REFUSED = UpstreamError("connection refused", was_sent=False)
HANGS = None


class FakeLeader:
    """A forwarder to a leader that sends no heartbeats until ``silent_s``. Requests end with ``during``, and then ``after``."""

    is_needed = True

    def __init__(self, silent_s, during, after):
        self.silent_s, self.during, self.after = silent_s, during, after

    def followed(self):
        is_lost = ELECTION_TIMEOUT_S <= trio.current_time() < self.silent_s
        return None if is_lost else Leader("a", "http://a")

    def heartbeats(self, node_id):
        return int(10 * max(0, trio.current_time() - self.silent_s))

    def url_for(self, url):
        return url

    async def fetch(self, url, path):
        outcome = self.during if trio.current_time() < self.silent_s else self.after
        await trio.sleep(math.inf if outcome is HANGS else 0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


async def warnings_about(leader, nursery):
    probe = LeaderProbe(leader.followed, leader.heartbeats, lambda node_id: True)
    nursery.start_soon(probe.run, leader)
    seen = set()
    while trio.current_time() < ELECTION_TIMEOUT_S + 2:
        await probe.refresh()
        seen.update(probe.warnings([]))
        await trio.sleep(1)
    return seen


@pytest.mark.sampled
@pytest.mark.parametrize("silent_s", [7, math.inf], ids=["stalled", "dead"])
@pytest.mark.parametrize("outcome", [REFUSED, HANGS, Response(502, b"Bad Gateway")], ids=["refused", "hangs", "proxy"])
async def test_a_silent_leader_causes_no_warning(autojump_clock, nursery, caplog, silent_s, outcome):
    assert not await warnings_about(FakeLeader(silent_s, outcome, READY), nursery)
    assert not caplog.records


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("outcome", "cause"),
    [
        (REFUSED, "http_url"),
        (Response(200, b"<html>"), "http_url"),
        (Response(200, READY.body, headers=((b"ayder-node", b"b"),)), "http_url"),
        (HANGS, "overloaded"),
        (Response(503, b'{"error":"overloaded"}'), "overloaded"),
        (Response(503, b'{"error":"overloaded"}', headers=READY.headers), "overloaded"),
    ],
)
async def test_the_warning_about_a_live_leader_names_one_cause(autojump_clock, nursery, outcome, cause):
    (warning,) = await warnings_about(FakeLeader(0, outcome, outcome), nursery)
    assert [word for word in ("http_url", "overloaded") if word in warning] == [cause]
