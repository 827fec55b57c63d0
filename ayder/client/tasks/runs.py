"""The KV keys of one *run* of a workflow, which lasts from its ``enqueue`` through any redrives.

One key, the *head*, names the steps of the current round. Each ended step has another, with its outcome. Every transaction
replaces the head with ``cas``, so a worker that has lost its lease changes nothing once another has gone on.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TypeAlias

from ayder.client.errors import AyderError
from ayder.client.kv_entries import Entry
from ayder.client.requests.plans import Blocks
from ayder.client.tasks import results
from ayder.client.tasks.messages import plain_json
from ayder.client.tasks.replay import MAX_ROUND_BYTES
from ayder.client.tasks.store import REDRIVE_WINDOW_S, RETENTION_S, Head, Store, in_chunks
from ayder.client.transactions import Transaction

KEEP_ENDED_S = 3600
"""How long the head of an ended workflow is kept, to stop a worker that has lost its lease from starting it again."""

Marks: TypeAlias = dict[str, dict[str, object]]
"""Fields to set in outcomes, by the ids of their steps."""


class Run:
    """A worker's copy of the keys. A write raises ``Conflict`` if the head has changed since it was read."""

    def __init__(self, store: Store, prefix: str, expires_s: float) -> None:
        self.prefix = prefix
        self.keep_s = expires_s + REDRIVE_WINDOW_S
        self.head = Head()
        self.outcomes: dict[str, bytes] = {}
        self._store = store
        self._namespace = store.results_namespace
        self._unread: Iterator[Entry] = iter(())

    def read_head(self) -> None:
        """Start a listing of the keys, in which the head comes first. A short run thus takes one request in all."""
        self._unread = iter(self._store.client.kv(self._namespace).items(self.prefix))
        first = next(self._unread, None)
        if first is None or first.key == self.prefix:
            self.head = Head.of(first)
        else:  # the head has expired
            self.outcomes[first.key] = first.value

    def read_outcomes(self) -> None:
        """Finish that listing."""
        self.outcomes |= {entry.key: entry.value for entry in self._unread}

    @contextmanager
    def changing(self, head: Head) -> Iterator[Transaction[Blocks]]:
        """Return a transaction whose first operation replaces the head."""
        with self._store.client.transaction() as changes:
            changes.put(self._namespace, self.prefix, head.encode(), cas=self.head.cas, ttl=self._lifetime_s(head))
            yield changes
        self.head = replace(head, cas=changes.results[0]["cas"])

    def save(self, head: Head) -> None:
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

    def _lifetime_s(self, head: Head) -> float:
        if head.uncovered_failures:  # an operator must have time to look
            return RETENTION_S
        return KEEP_ENDED_S if head.has_ended else self.keep_s
