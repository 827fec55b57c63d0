"""The tokens in ``ayder top``: their rates on all members together, from two consecutive checkups."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from typing import Any, Final, NamedTuple

from ayder.cli.output.progress import amount
from ayder.cli.remote.listing import table
from ayder.cli.remote.session import Node

_GAUGES: Final = ("waiting", "running_queries", "waiting_queries")


class TokenSample(NamedTuple):
    taken_at: float
    counts: dict[str, dict[str | None, dict[str, int]]]
    """The counters by member and by token name."""
    missing: dict[str, str]
    """The members without counters, each with the reason."""


def sample_tokens(node: Node) -> TokenSample:
    """Read the counters of all members. Raises the client's errors, such as for a token without the admin scope."""
    sample = TokenSample(time.monotonic(), {}, {})
    checkup = node.get("admin", "checkup", members=1)
    for report in (checkup, *checkup.get("member_reports", ())):
        if error := report.get("error"):
            sample.missing[report["node_id"]] = error
        else:
            sample.counts[report["node_id"]] = {token["name"]: token for token in report["tokens"]}
    return sample


def token_rates(before: TokenSample, now: TokenSample) -> list[dict[str, Any]]:
    """Return each token's requests and rejections per second, its waiting clients, and its running and waiting queries.

    Tokens with queries are first, because two requests can keep all others waiting. The rest are ordered by their traffic.
    """
    totals: defaultdict[str | None, Counter[str]] = defaultdict(Counter)
    for member, tokens in now.counts.items():
        earlier_tokens = before.counts.get(member, tokens)  # a member that was missing has no rates yet
        for name, counts in tokens.items():
            earlier = earlier_tokens.get(name, {})
            has_restarted = counts["requests"] < earlier.get("requests", 0)
            for counter in ("requests", "forwarded", "rejections"):
                totals[name][counter] += counts[counter] - (0 if has_restarted else earlier.get(counter, 0))
            for gauge in _GAUGES:
                totals[name][gauge] += counts[gauge]

    seconds = now.taken_at - before.taken_at
    rates: list[dict[str, Any]] = [
        {
            "token": name,
            "requests": max(0, total["requests"] - total["forwarded"]) / seconds,
            "rejections": max(0, total["rejections"]) / seconds,
            **{gauge: total[gauge] for gauge in _GAUGES},
        }
        for name, total in totals.items()
    ]
    return sorted(rates, key=_busiest_first)


def _busiest_first(rate: dict[str, Any]) -> tuple[int, int, float, str]:
    return -rate["running_queries"], -rate["waiting_queries"], -rate["requests"] - rate["waiting"], rate["token"] or ""


def token_table(rates: list[dict[str, Any]]) -> list[str]:
    figures = ("requests", "rejections", *_GAUGES)
    rows = [(rate["token"] or "(no valid token)", *(amount(rate[figure]) for figure in figures)) for rate in rates]
    return table(("TOKEN", "REQUESTS/s", "REJECTED/s", "WAITING", "RUNNING QUERIES", "WAITING QUERIES"), rows)
