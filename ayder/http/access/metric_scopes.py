"""Decides who may scrape ``/metrics``, and which series each client gets.

The metrics name topics, groups, continuous queries and hooks, so they need a token as soon as the node has one other than
``dev``. The scopes ``metrics`` and ``admin`` show every series. Any other client gets those whose names it could also list.

Hidden series are left out and never merged. A sum of several queues is paused if one of them is, which would silence the alerts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ayder.config.loading import DEV_TOKEN_CONFIG
from ayder.http.access.query_scopes import may_see_query
from ayder.http.authentication.auth import DESCRIBE, UNRESTRICTED, Principal
from ayder.http.context import Context
from ayder.http.messages import Request
from ayder.node.monitoring.metrics import LABELLED, OTHER, Sample

_OPEN_LABELS: Final = frozenset({"group", "peer", "reason", "resource", "result", "status", "task", "use"})
"""The labels that do not restrict a series. ``group`` always comes with ``topic``, and whoever sees a topic sees its groups."""


def identify_scraper(context: Context, request: Request) -> Principal:
    """Return the client of a scrape. Raises ``AyderError`` (unauthorized), because missing series would go unnoticed."""
    authenticator = context.authenticator
    auth, dev_is_local = authenticator.settings
    has_only_dev = auth.tokens == (DEV_TOKEN_CONFIG,) and (dev_is_local or auth.insecure_dev)
    if has_only_dev or authenticator.is_open(request.path):
        return UNRESTRICTED
    if request.header(b"authorization") is not None:
        return authenticator.identify(request.headers)
    if _sees_all(authenticator.anonymous) or context.config.has_legacy_tokens:  # the C program's scrapers send no token
        return authenticator.anonymous
    return authenticator.authenticate(None)


def _sees_all(principal: Principal) -> bool:
    return principal.allows("metrics") or principal.allows("admin")


def may_see_topic(principal: Principal, name: str) -> bool:
    return _sees_all(principal) or principal.allows(DESCRIBE, name)


def hide_series(context: Context, principal: Principal, sample: Sample) -> None:
    """Remove the series of groups, queues, queries and hooks whose names the client may not see."""
    if _sees_all(principal):
        return
    queries = context.broker.state.streams.by_name
    may_see: dict[str, Callable[[str], bool]] = {
        "topic": lambda name: principal.allows(DESCRIBE, "*" if name == OTHER else name),  # ``_other`` sums any topics
        "stream": lambda name: may_see_query(principal, queries.get(name)),
        "hook": lambda _name: False,  # listing the hooks needs ``admin``
    }
    sample.group_lag = {(group, topic): lag for (group, topic), lag in sample.group_lag.items() if may_see["topic"](topic)}
    sample.queues = {(group, topic): queue for (group, topic), queue in sample.queues.items() if may_see["topic"](topic)}
    for metric, series in sample.series.items():
        tests = [(at, may_see[label]) for at, label in enumerate(LABELLED[metric].labels) if label not in _OPEN_LABELS]
        sample.series[metric] = {names: value for names, value in series.items() if all(test(names[at]) for at, test in tests)}
