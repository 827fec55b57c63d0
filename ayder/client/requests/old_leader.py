"""Lets a member's transaction succeed under a leader of release 0.14.0, as it would under a later one.

That release refuses the transaction of a member whose lease has ended, so a slow handler would repeat its record for ever. It
also refuses one that is sent with another token than the member's. Such a transaction is sent again without ``member``, and
``expected_offset`` takes over the check that no other consumer has committed its records.

The partition's next owner sends no such condition, so both transactions could count. The lapsed member therefore waits in its
handler until that owner has committed, or has lapsed too. Replicas that are all slow thus leave the group one after another, and
the first transaction after that counts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from ayder.client.errors import AyderError, Forbidden, NotFound, PartitionLost
from ayder.client.requests.plans import Pause, Plan
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of
from ayder.client.requests.session import path_segment

_HANDOVER_S = 2.0
"""A member that can have a free partition gets it within this time."""
_MAX_OWNER_S = 320.0
"""How long to wait for one owner. That is longer than the default ``handler_timeout``."""
_POLL_S = 0.5

_Groups: TypeAlias = Mapping[str, Any]
"""The descriptions of groups, by name."""


def is_for_another_token(error: AyderError) -> bool:
    return isinstance(error, Forbidden) and "belongs to another token" in error.message


def without_member(commit: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in commit.items() if name != "member"}


class LapsedCommit(NamedTuple):
    """A commit operation of a member whose lease has ended, for the records from ``first_offset``."""

    fields: Mapping[str, Any]
    first_offset: int


def without_lease(policy: RetryPolicy, commits: Sequence[LapsedCommit], refusal: PartitionLost) -> Plan[list[dict[str, Any]]]:
    """Return commits of the same records that need no lease. Raise ``refusal`` if another member has come first, or may yet."""
    unchecked = [commit for commit in commits if "expected_offset" not in commit.fields]
    groups = (yield from _wait_for_owners(policy, unchecked, refusal)) if unchecked else {}
    return [
        without_member(fields if "expected_offset" in fields else {**fields, "expected_offset": _committed(groups, fields)})
        for fields, _ in commits
    ]


def _wait_for_owners(policy: RetryPolicy, commits: Sequence[LapsedCommit], refusal: PartitionLost) -> Plan[_Groups]:
    """Wait until nobody has these partitions or is about to get them, and return their groups."""
    owners = set[str]()
    changed_at = policy.now()
    while True:
        groups = {}
        for name in {fields["group"] for fields, _ in commits}:
            groups[name] = yield from _describe(policy, name, refusal)
        if any(_committed(groups, fields) >= first_offset for fields, first_offset in commits):
            raise refusal

        current_owners = {owner for fields, _ in commits for owner in _owners(groups, fields)}
        if current_owners != owners:
            owners = current_owners
            changed_at = policy.now()
        waited_s = policy.now() - changed_at
        if not owners and waited_s >= _HANDOVER_S:
            return groups
        if waited_s >= _MAX_OWNER_S:
            raise refusal
        yield Pause(_POLL_S)


def _describe(policy: RetryPolicy, group: str, refusal: PartitionLost) -> Plan[Any]:
    try:
        return (yield from policy.execute(Call("GET", f"/broker/groups/{path_segment(group)}", json_of, changes=False)))
    except NotFound:  # it has neither a commit nor a member
        return {"members": [], "partitions": []}
    except Forbidden:
        raise refusal from None


def _owners(groups: _Groups, commit: Mapping[str, Any]) -> list[str]:
    members = groups[commit["group"]]["members"]
    return [each["member"] for each in members if commit["partition"] in each["partitions"].get(commit["topic"], ())]


def _committed(groups: _Groups, commit: Mapping[str, Any]) -> int:
    """Return the offset that is committed in the partition of ``commit``, or -1."""
    for each in groups[commit["group"]]["partitions"]:
        if (each["topic"], each["partition"]) == (commit["topic"], commit["partition"]) and each["committed_offset"] is not None:
            return int(each["committed_offset"])
    return -1
