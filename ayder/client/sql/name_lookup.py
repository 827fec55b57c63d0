"""Asks the node which topics and KV namespaces exist, to resolve the table names in a query.

For example, ``FROM Orders`` reads the topic ``orders`` if no topic is named ``Orders``.

A function that returns a ``Plan`` is a generator that yields its I/O. Call it with ``yield from``, as you would use ``await``.
"""

from __future__ import annotations

from contextlib import suppress

from ayder.client.errors import Forbidden, Invalid, NotFound
from ayder.client.requests.plans import Plan
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of
from ayder.client.requests.session import list_names, path_segment
from ayder.client.sql.syntax import words


def resolve_case(policy: RetryPolicy, name: str, query: str) -> Plan[str]:
    """Return the topic that a table name refers to. SQL ignores case, but topic names do not.

    The spellings in the query are tried first, and then all topics. If none matches, return ``name``, which fails to load.
    """
    spellings = {name, *(word for word in words(query) if word.lower() == name.lower())}
    matches = []
    for spelling in sorted(spellings):
        if (yield from topic_exists(policy, spelling)):
            matches.append(spelling)  # noqa: PERF401 - a comprehension cannot yield
    if not matches:
        with suppress(Forbidden):
            topics = yield from list_names(policy, "/broker/topics", "topic")
            matches = [topic for topic in topics if topic.lower() == name.lower()]
    if len(matches) > 1:
        raise Invalid(f"SQL cannot tell the topics {' and '.join(matches)} apart: it ignores case", code="invalid_sql")
    return matches[0] if matches else name


def topic_exists(policy: RetryPolicy, topic: str) -> Plan[bool]:
    try:
        yield from policy.execute(Call("GET", f"/broker/topics/{path_segment(topic)}", json_of, changes=False))
    except (NotFound, Forbidden):
        return False
    return True


def list_namespaces(policy: RetryPolicy) -> Plan[list[str]]:
    names: list[str] = []
    after = None
    while True:
        page = yield from policy.execute(Call("GET", "/kv", json_of, {"limit": 1000, "after": after}, changes=False))
        names += page["namespaces"]
        after = page["next_after"]
        if after is None:
            return sorted(names)
