"""Lets a member's transaction succeed under a leader of release 0.14.0, as it would under a later one.

That release refuses the transaction of a member whose lease has ended, so a slow handler would repeat its record for ever. It
also refuses one that is sent with another token than the member's. Such a transaction is sent again without ``member``, and
``expected_offset`` takes over the check that no other consumer has committed its records.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ayder.client.errors import AyderError, Forbidden, NotFound, PartitionLost
from ayder.client.requests.plans import Plan
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of
from ayder.client.requests.session import path_segment


def is_for_another_token(error: AyderError) -> bool:
    return isinstance(error, Forbidden) and "belongs to another token" in error.message


def without_member(commit: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in commit.items() if name != "member"}


def lapsed_commit(policy: RetryPolicy, commit: Mapping[str, Any], first_offset: int, refusal: PartitionLost) -> Plan[Any]:
    """Return a commit of the records from ``first_offset`` that needs no lease. Raise ``refusal`` if another may handle them."""
    if "expected_offset" in commit:
        return without_member(commit)
    try:
        group = yield from policy.execute(Call("GET", f"/broker/groups/{path_segment(commit['group'])}", json_of, changes=False))
    except NotFound:  # it has neither a commit nor a member
        group = {"members": [], "partitions": []}
    except Forbidden:
        raise refusal from None

    topic = commit["topic"]
    number = commit["partition"]
    has_owner = any(number in member["partitions"].get(topic, ()) for member in group["members"])
    offsets = [each["committed_offset"] for each in group["partitions"] if (each["topic"], each["partition"]) == (topic, number)]
    committed = next((offset for offset in offsets if offset is not None), -1)
    if has_owner or committed >= first_offset:
        raise refusal
    return {**without_member(commit), "expected_offset": committed}
