"""Per-token rate limits (token bucket) and daily quotas, under a fake clock."""

import contextlib

import pytest

from ayder.http.authentication.auth import Principal
from ayder.http.messages import Headers, split_header_lines
from ayder.http.middleware.rate_limits import RateLimiter
from ayder.model.errors import AyderError, ErrorCode
from tests.support.in_process import running, scoped_tokens

NOON = 20_000 * 86_400 + 43_200
LIMIT, REMAINING, RESET = b"x-ratelimit-limit", b"x-ratelimit-remaining", b"x-ratelimit-reset"


def principal(rps: int | None = None, burst: int | None = None, daily: int | None = None) -> Principal:
    return Principal("p", ("*",), rps, burst, daily)


def check(limiter: RateLimiter, who: Principal, now_s: float) -> Headers | None:
    """Count a request, and return its rate limit headers, or ``None`` if the token has no limits."""
    usage = limiter.usage_of(who, now_s)
    return None if usage is None else split_header_lines(usage.count(now_s))


def rejected(limiter: RateLimiter, who: Principal, now_s: float) -> dict[str, int]:
    with pytest.raises(AyderError) as caught:
        check(limiter, who, now_s)
    assert caught.value.code is ErrorCode.RATE_LIMITED
    return caught.value.details


def test_a_token_without_limits_has_no_headers() -> None:
    assert check(RateLimiter(), principal(), NOON) is None


def test_disabled_limits_neither_count_requests_nor_add_headers() -> None:
    limiter = RateLimiter(enabled=False)
    assert [check(limiter, principal(1, 1, 1), NOON) for _ in range(3)] == [None] * 3


def test_the_bucket_allows_its_burst_and_then_its_rate() -> None:
    limiter, who = RateLimiter(), principal(rps=2, burst=3)
    shown = [dict(check(limiter, who, NOON) or ()) for _ in range(3)]
    assert [each[REMAINING] for each in shown] == [b"2", b"1", b"0"]
    assert shown[0][LIMIT] == b"2" and shown[0][RESET] == b"%d" % (NOON + 1)
    assert rejected(limiter, who, NOON) == {"retry_after": 1, "rate_limit": 2, "rate_remaining": 0, "rate_reset": NOON + 1}
    check(limiter, who, NOON + 0.5)
    rejected(limiter, who, NOON + 0.5)
    for _ in range(3):
        check(limiter, who, NOON + 100)
    rejected(limiter, who, NOON + 100)


def test_a_rejected_request_costs_nothing() -> None:
    limiter, who = RateLimiter(), principal(rps=1, burst=1, daily=2)
    check(limiter, who, NOON)
    for _ in range(50):
        rejected(limiter, who, NOON)
    check(limiter, who, NOON + 1)
    assert rejected(limiter, who, NOON + 2)["retry_after"] > 1


def test_the_quota_resets_at_utc_midnight() -> None:
    limiter, who = RateLimiter(), principal(rps=10, daily=1)
    check(limiter, who, NOON)
    facts = rejected(limiter, who, NOON + 1.5)
    midnight = NOON + 43_200
    assert facts["retry_after"] == 43_199 and facts["rate_reset"] == midnight
    rejected(limiter, who, midnight - 0.001)
    assert check(limiter, who, midnight) is not None


def test_a_quota_without_a_rate_limit_appears_in_the_headers() -> None:
    shown = dict(check(RateLimiter(), principal(daily=5), NOON) or ())
    assert shown == {LIMIT: b"5", REMAINING: b"4", RESET: b"%d" % (NOON + 43_200)}


def test_a_clock_that_goes_back_neither_refills_the_bucket_nor_resets_the_quota() -> None:
    limiter, who = RateLimiter(), principal(rps=1, burst=1, daily=2)
    check(limiter, who, NOON)
    rejected(limiter, who, NOON - 86_400)
    check(limiter, who, NOON + 1)
    assert rejected(limiter, who, NOON + 2 - 86_400)["retry_after"] > 1


def test_tokens_do_not_share_their_buckets() -> None:
    limiter = RateLimiter()
    check(limiter, Principal("a", ("*",), 1, 1), NOON)
    check(limiter, Principal("b", ("*",), 1, 1), NOON)
    rejected(limiter, Principal("a", ("*",), 1, 1), NOON)


async def test_a_limited_token_gets_the_headers_on_successes_and_errors() -> None:
    toml = scoped_tokens(slow="*") + "\nrequests_per_second = 1\nburst = 2\ndaily = 2"
    async with running(toml) as client:
        slow = client.holding("slow")
        replies = [await slow.call("GET", "/broker/topics") for _ in range(3)]
        assert [reply.status for reply in replies] == [200, 200, 429]
        assert all({LIMIT, REMAINING, RESET} <= reply.headers.keys() for reply in replies)
        assert int(replies[2].headers[b"retry-after"]) == replies[2].json()["retry_after"] > 0
        assert replies[2].json()["error"] == "rate_limited"
        free = await client.call("GET", "/broker/topics")
        assert free.status == 200 and LIMIT not in free.headers
        assert (await slow.call("GET", "/health")).status == 200


@pytest.mark.parametrize(("rate", "burst", "daily"), [(5, 12, None), (None, None, 30), (5, None, 17)])
def test_counting_requests_together_equals_counting_them_singly(rate, burst, daily):
    singly, together = (RateLimiter().usage_of(principal(rate, burst, daily), 1000.0) for _ in range(2))
    for step in range(40):
        now_s = 1000.0 + step * 0.25 + 86_400 * (step > 30)
        accepted = []
        with contextlib.suppress(AyderError):
            for _ in range(step % 7):
                accepted.append(singly.count(now_s))
        assert min(together.available(now_s), step % 7) == len(accepted)
        lines, remaining = together.spend(len(accepted))
        assert [lines % (remaining + later) for later in reversed(range(len(accepted)))] == accepted
