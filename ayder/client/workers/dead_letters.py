"""The requests with which a consumer that shares moves a record to its dead-letter topic."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

from ayder.client.errors import AyderError, Conflict, Forbidden, Invalid, NotFound
from ayder.client.records import Record, as_bytes
from ayder.client.requests.plans import Plan
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of
from ayder.client.requests.session import path_segment
from ayder.client.workers.failing_records import FailingRecord
from ayder.client.workers.membership import REQUEST_S

CommitFields: TypeAlias = Callable[[Any], dict[str, object]]
"""Returns the JSON object that commits a record."""


class DeadLetters:
    def __init__(self, policy: RetryPolicy, group: str, dead_letter: str, commit_fields: CommitFields) -> None:
        self._policy = policy
        self._group = group
        self._dead_letter = dead_letter
        self._commit_fields = commit_fields
        self._checked: set[str] = set()
        self._configured: dict[str, object] = {}
        """By name, the IDs of the topics in which the group is known to have this dead-letter topic."""

    def check_setting(self, topics: Iterable[str]) -> Plan[None]:
        """Configure the topics that are new, so that a wrong setting or token raises now, and not at the first dead letter."""
        for topic in sorted(set(topics) - self._checked):
            try:
                yield from self._configure(topic)
            except AyderError as error:
                is_missing = isinstance(error, NotFound) and error.details.get("topic") == self._dead_letter
                if is_missing or isinstance(error, Forbidden | Invalid):
                    raise
            self._checked.add(topic)

    def write(self, record: Record, failure: FailingRecord) -> Plan[None]:
        """Copy and commit a record in one transaction. It needs no idempotency key: the node refuses a committed record."""
        commit = {**self._commit_fields(record), "dead_letter": {"attempts": failure.attempts, "reason": failure.reason}}
        if self._configured.get(record.topic) != commit["topic_id"]:  # a recreated topic has lost the setting
            yield from self._configure(record.topic)
            self._configured[record.topic] = commit["topic_id"]

        body = as_bytes({"operations": [{"commit": commit}]})
        try:
            yield from self._policy.execute(Call("POST", "/broker/transaction", json_of, body=body, timeout=REQUEST_S))
        except AyderError as error:
            if not _is_committed(record, error):
                del self._configured[record.topic]  # an operator may have deleted the setting
                raise

    def _configure(self, topic: str) -> Plan[None]:
        path = f"/broker/groups/{path_segment(self._group)}/topics/{path_segment(topic)}"
        body = as_bytes({"dead_letter": self._dead_letter})
        yield from self._policy.execute(Call("PUT", path, json_of, body=body, timeout=REQUEST_S))


def _is_committed(record: Record, error: AyderError) -> bool:
    """Return whether an earlier request, or the handler itself, has committed the record."""
    current = error.details.get("current")
    return isinstance(error, Conflict) and isinstance(current, int) and current >= record.offset
