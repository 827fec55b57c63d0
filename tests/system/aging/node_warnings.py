"""Requires a cause for every warning that a node logs, or has for ``/ready`` after a step.

A cause is a step, by its qualified name, or ``NODE_DOWN``. It explains a warning while it lasts and for ``LINGER_S`` afterwards.
Some warnings are meant to stay for longer, which ``lasts_ms`` gives by the nodes' wall clock.
"""

import logging
import math
import re
from contextlib import contextmanager
from typing import NamedTuple

LINGER_S = 30
DAY_MS = 86_400_000
NODE_DOWN = "a node is down"


class Explanation(NamedTuple):
    warning: str
    cause: str
    """Like ``warning``, a regular expression."""
    lasts_ms: float = 0


DAMAGE = "Decay|LostLogFiles|LostDerivedFiles"
LOST_DISK = "lose_a_disk|replace_a_member|damage_several_members"
QUEUE_USERS = "Jobs|Workers|TaskCalls|Events|Sqs|Webhooks|Routing|Schedules|IdleGroups|misconfigure_a_queue|abandon_a_job"
EXPLANATIONS = (
    Explanation("cannot connect to|cannot reach the voter", f"{NODE_DOWN}|replace_a_member"),
    Explanation("replication backlog", f"{NODE_DOWN}|hang_the_leaders_disk|{LOST_DISK}|{DAMAGE}"),
    Explanation("refused a peer connection", "replace_a_member"),
    Explanation("transferring leadership because|has been hanging", "hang_the_leaders_disk|Decay"),
    Explanation("the clock was set", "set_the_clock", 2 * DAY_MS),
    Explanation("correcting the timestamps", "set_the_clock|reboot"),
    Explanation("older copy", "put_older_copy_back|lose_files"),
    Explanation("damaged|wrote a deleted|while scrubbing|cannot replace a checkpoint|still in the log", DAMAGE),
    Explanation("disk is full|disk space|out of space|could not enforce retention", "damage_several_members"),
    Explanation("send a snapshot|snapshot could not be received", DAMAGE),
    Explanation("the sender no longer has this snapshot", "erase|Decay|Filters"),
    Explanation("while opening the log|earlier backup may lack|cannot export the KV store", DAMAGE),
    Explanation("the disk is empty", f"start_all|{LOST_DISK}"),
    Explanation("the log was restored, or its repair is unfinished", f"restore_|{LOST_DISK}"),
    Explanation("verifying the KV store", NODE_DOWN),
    Explanation("cannot report local reads", f"{NODE_DOWN}|transfer|hang_the_leaders_disk"),
    Explanation("removed from the log before they were archived", f"{NODE_DOWN}|transfer|hang_the_leaders_disk|{DAMAGE}"),
    Explanation("the archive is incomplete", "restore_the_archive"),
    Explanation("packing is falling behind.*lagging follower", NODE_DOWN),
    Explanation("schedules? cannot fire", "set_the_clock", math.inf),  # it waits for the time that the clock showed
    Explanation("skipped occurrences", "pass_time|set_the_clock"),
    Explanation("written as text", "Schemas"),
    Explanation("failing webhook receiver", "Webhooks", math.inf),
    Explanation("an erased (tombstone|key's last record)", "Mirror.erase|Tables.erase|Tables.join"),
    Explanation("continuous quer.* dropped records", "Queries|Schemas|Tables", math.inf),
    Explanation("work queues? (is|are) ", QUEUE_USERS, math.inf),  # the application lets its queues fall behind
)


class Warnings(logging.Handler):
    def __init__(self, time, clocks):
        super().__init__()
        self.unexplained = []
        self._time, self._clocks = time, clocks
        self._ended = {}
        """For each cause, Trio's time and the wall-clock time at which it last ended; infinite while it lasts."""

    def begin(self, cause):
        self._ended[cause] = math.inf, math.inf

    def end(self, cause):
        self._ended[cause] = self._time.current_time(), self._clocks.wall_ms

    @contextmanager
    def during(self, cause):
        self.begin(cause)
        yield
        self.end(cause)

    def emit(self, record):
        if record.levelno == logging.WARNING and not record.name.startswith("ayder.client"):
            self.add(f"{record.getMessage()} {getattr(record, 'reason', '')}")

    def add(self, warning):
        if not any(re.search(one.warning, warning) and self._applies(one) for one in EXPLANATIONS):
            self.unexplained.append(warning)

    def _applies(self, explanation):
        for cause, (ended_s, ended_ms) in list(self._ended.items()):  # worker threads log too
            is_recent = self._time.current_time() < ended_s + LINGER_S or self._clocks.wall_ms < ended_ms + explanation.lasts_ms
            if is_recent and re.search(explanation.cause, cause):
                return True
        return False

    def check(self, nodes):
        for running in nodes.running.values():
            for warning in running.node.warnings:
                self.add(warning)
        assert not self.unexplained, f"no fault explains these warnings: {self.unexplained}"
