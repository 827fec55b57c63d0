"""Sends the jobs of a commit, within the backend's ``COMMIT_TIMEOUT``.

Django calls one callback for each job, so the callbacks of a commit share a ``Commit``. It adds up the time that requests have
taken since the last successful send, and gives each send the rest of the limit. A healthy cluster can therefore take any number
of jobs, and the project's own callbacks any time.

Each send is followed by a write of the job's key (``job_keys.py``). Those writes get only half of the limit without a success,
so that a full KV store leaves time for the jobs themselves.
"""

from __future__ import annotations

import logging
import threading
from time import monotonic

from ayder.client.client import Client
from ayder.client.django import job_keys
from ayder.client.errors import AyderError, Refused, Unavailable
from ayder.client.tasks.messages import TaskMessage
from ayder.client.tasks.sending import SendOptions, send
from ayder.client.tasks.store import JobId, Store

logger = logging.getLogger("ayder.client")


class Commit:
    """The jobs that one transaction sends with one client."""

    def __init__(self) -> None:
        self.has_begun = False
        self._since_send_s = 0.0
        self._since_key_s = 0.0

    def send(self, store: Store, message: TaskMessage, options: SendOptions, limit_s: float | None) -> bool:
        """Return whether a job was sent, and log it otherwise. Without a limit, each request has the client's timeout."""
        self.has_begun = True
        timeout = None if limit_s is None else max(0.0, limit_s - self._since_send_s)
        started_at = monotonic()
        try:
            job = send(store, message, options, timeout)
        except BaseException as error:  # including the SystemExit with which a web server ends a slow request
            self._since_send_s += monotonic() - started_at
            outcome = "was not sent" if isinstance(error, Refused | Unavailable) else "may not have been sent"
            logger.exception("job %s of task %s %s, although its transaction has committed", message.id, message.task, outcome)
            if isinstance(error, AyderError):
                return False
            raise
        self._store_key(store, job, message.task, options.delay_s, limit_s)
        return True

    def _store_key(self, store: Store, job: JobId, task: str, delay_s: float, limit_s: float | None) -> None:
        timeout = None if limit_s is None else max(0.0, limit_s / 2 - self._since_key_s)
        sent_at = monotonic()
        is_stored = job_keys.create(store, job, task, delay_s, timeout)
        self._since_send_s = monotonic() - sent_at
        self._since_key_s = 0.0 if is_stored else self._since_key_s + self._since_send_s


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.commits: dict[Client, Commit] = {}


_thread = _ThreadState()


def next_commit(client: Client) -> Commit:
    """Return the ``Commit`` of this thread's open transaction. A rollback leaves it unused, for the next one."""
    commit = _thread.commits.get(client)
    if commit is None or commit.has_begun:
        commit = _thread.commits[client] = Commit()
    return commit
