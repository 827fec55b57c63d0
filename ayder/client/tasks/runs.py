"""The KV keys of one *workflow run*, which lasts from its ``enqueue`` through any redrives.

One key, the *workflow head*, names the steps of the current round. Each ended step has another, with its outcome. Every
transaction replaces the head with ``cas``, so a worker that has lost its lease changes nothing once another has gone on.

A key is written with the lifetime that the run has at that time, but a deployment can raise ``expires``. Each delivery therefore
*renews* the keys that would expire too soon. Without that, the run would forget its steps, and send them again.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TypeAlias

from ayder.client.errors import AyderError
from ayder.client.kv_entries import Entry, list_call
from ayder.client.requests.plans import Blocks
from ayder.client.tasks import results
from ayder.client.tasks.definitions import Definition
from ayder.client.tasks.messages import plain_json
from ayder.client.tasks.replay import MAX_ROUND_BYTES
from ayder.client.tasks.store import REDRIVE_WINDOW_S, RETENTION_S, WORKFLOW_SUFFIX, Store, WorkflowHead, in_chunks, steps_prefix
from ayder.client.transactions import Transaction

KEEP_ENDED_S = 3600
"""How long the head of an ended workflow is kept, to stop a worker that has lost its lease from starting it again."""
RENEWAL_MARGIN_S = 86_400
"""How much too soon a key may expire without being renewed. A node's estimate of that time can move."""

Marks: TypeAlias = dict[str, dict[str, object]]
"""Fields to set in outcomes, by the ids of their steps."""


def expires_of(definition: Definition, head: WorkflowHead) -> float:
    """Return the ``expires`` that applies to a run.

    A rollback must not end the runs that newer code has given more time. So a run keeps a higher value, unless code of at least
    its own version declares a lower one.
    """
    is_older_code = bool(head.job) and definition.version < head.code_version
    if is_older_code or definition.has_default_expires:
        return max(definition.expires, head.expires)
    return definition.expires


class WorkflowRun:
    """A worker's copy of the keys. A write raises ``Conflict`` if the head has changed since it was read."""

    def __init__(self, store: Store, prefix: str, keep_s: float = REDRIVE_WINDOW_S) -> None:
        self.prefix = prefix
        self.keep_s = keep_s
        """The lifetime of the keys that are written."""
        self.head = WorkflowHead()
        self.outcomes: dict[str, bytes] = {}
        self.has_more_pages = False
        """Whether ``read_outcomes`` needs further requests."""
        self._store = store
        self._namespace = store.results_namespace
        self._unread: Iterator[Entry] = iter(())
        self._expires_at: dict[str, float] = {}
        """The Unix time at which each key expires, as it was read."""

    def read_head(self) -> None:
        """Start a listing of the keys, in which the head comes first. A short run thus takes one request in all."""
        self._unread = self._list_keys()
        first = next(self._unread, None)
        if first is None or first.key == self.prefix:
            self.head = WorkflowHead.of(first)
        else:  # the head has expired
            self.outcomes[first.key] = first.value

    def read_outcomes(self) -> None:
        """Finish that listing."""
        self.outcomes |= {entry.key: entry.value for entry in self._unread}

    def _list_keys(self) -> Iterator[Entry]:
        after = b""
        self.has_more_pages = True
        while self.has_more_pages:
            listing = self._store.execute(list_call(f"/kv/{self._namespace}", self.prefix, after))
            after = listing.next_after or b""
            self.has_more_pages = bool(after)
            for entry in listing.entries:
                self._expires_at[entry.key] = entry.expires_at.timestamp() if entry.expires_at else math.inf
                yield entry

    def renew(self, started_at: float) -> None:
        """Rewrite the keys that expire sooner than ``keep_s`` after a Unix time. All outcomes must have been read."""
        if not self.head.exists:  # a new head would hide that the results have expired
            return
        needed_until = started_at + self.keep_s - RENEWAL_MARGIN_S
        expiring = {step_id: outcome for step_id, outcome in self.outcomes.items() if self._expires_at[step_id] < needed_until}

        # A redrive continues a nested workflow that has failed. Its keys come first, so that an interrupted call is repeated.
        for step_id in failed_workflows(expiring):
            nested = WorkflowRun(self._store, steps_prefix(step_id), self.keep_s)
            nested.read_head()
            nested.read_outcomes()
            nested.renew(started_at)

        if expiring:
            self.save_outcomes(expiring)
        elif self._expires_at[self.prefix] < needed_until:
            self.save(self.head)

    @contextmanager
    def changing(self, head: WorkflowHead) -> Iterator[Transaction[Blocks]]:
        """Return a transaction whose first operation replaces the head."""
        with self._store.client.transaction() as changes:
            changes.put(self._namespace, self.prefix, head.encode(), cas=self.head.cas, ttl=self._lifetime_s(head))
            yield changes
        self.head = replace(head, cas=changes.results[0]["cas"])

    def save(self, head: WorkflowHead) -> None:
        with self.changing(head):
            pass

    def save_outcomes(self, outcomes: Mapping[str, bytes]) -> None:
        """Store outcomes in their order. That may take several transactions."""
        largest = max(map(len, outcomes.values()), default=1)
        chunk_size = min(1000, MAX_ROUND_BYTES // largest + 1)
        for chunk in in_chunks(list(outcomes), chunk_size):
            with self.changing(self.head) as changes:
                for step_id in chunk:
                    changes.put(self._namespace, step_id, outcomes[step_id], ttl=self.keep_s)
        self.outcomes |= outcomes

    def mark(self, marks: Marks) -> None:
        marked = {step_id: json.loads(self.outcomes[step_id]) | fields for step_id, fields in marks.items()}
        self.save_outcomes({step_id: plain_json(outcome) for step_id, outcome in marked.items()})

    def expire_outcomes(self) -> None:
        """Deleting them instead would add a line to the audit log for each workflow."""
        with suppress(AyderError):  # they then expire later
            for chunk in in_chunks(list(self.outcomes)):
                with self._store.client.transaction() as changes:
                    for step_id in chunk:
                        changes.put(self._namespace, step_id, results.failed("finished", ""), ttl=1)

    def _lifetime_s(self, head: WorkflowHead) -> float:
        if head.uncovered_failures:  # an operator must have time to look
            return RETENTION_S
        return KEEP_ENDED_S if head.has_ended else self.keep_s


def failed_workflows(outcomes: Mapping[str, bytes]) -> list[str]:
    """Return the ids of the steps that are workflows and have not succeeded."""
    workflows = [step_id for step_id in outcomes if step_id.endswith(WORKFLOW_SUFFIX)]
    return [step_id for step_id in workflows if json.loads(outcomes[step_id])["state"] != "succeeded"]
