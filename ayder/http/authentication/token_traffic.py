"""Counts each token's requests, rejections, waiting clients and queries for ``/admin/checkup``.

Only administrators may see the names of tokens, so ``/metrics`` has none of these figures.

A node counts a request as soon as it knows the token. A forwarded request is therefore counted by both the follower and the
leader, and the follower also counts it as ``forwarded``, to be subtracted from a sum over the nodes. A rejection or a wait is
counted only by the node at which it happens.

Counters are kept by the token's name, so they survive a reload. Names come only from the configuration, which bounds their
number. Requests without a valid token have the empty name, and those to public routes are not counted.
"""

from __future__ import annotations

from collections import defaultdict

import attrs

from ayder.http.api import admin as api
from ayder.http.authentication.auth import UNRESTRICTED, Principal
from ayder.streams.scheduler import QueryCounts


@attrs.define(eq=False)
class TokenCounts:
    """One token's counters. As a context manager, it counts a waiting client, without allocating anything for that client."""

    requests: int = 0
    forwarded: int = 0
    rejections: int = 0
    waiting: int = 0
    queries: QueryCounts = attrs.Factory(QueryCounts)

    def __enter__(self) -> None:
        self.waiting += 1

    def __exit__(self, *_exception: object) -> None:
        self.waiting -= 1


class TokenTraffic:
    """The counters of one node since it started."""

    def __init__(self) -> None:
        self.by_name: defaultdict[str, TokenCounts] = defaultdict(TokenCounts)
        self._unreported = TokenCounts()

    def of(self, principal: Principal) -> TokenCounts:
        return self._unreported if principal is UNRESTRICTED else self.by_name[principal.name]

    def describe(self) -> list[api.TokenFigures]:
        return [
            api.TokenFigures(
                name=name or None,
                requests=counts.requests,
                forwarded=counts.forwarded,
                rejections=counts.rejections,
                waiting=counts.waiting,
                running_queries=counts.queries.running,
                waiting_queries=counts.queries.waiting,
            )
            for name, counts in sorted(self.by_name.items())
        ]
