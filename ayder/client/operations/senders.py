"""Decides whom each record of one producer belongs to, and who gets the error if it is dropped. There is no I/O here.

=========================  ================================  ==========================================================
The record is sent         It counts for                     If it is dropped
=========================  ================================  ==========================================================
in a call                  that call                         so are the call's later ones, until it has had the error
outside, while calls run   those calls, and commits by hand  nothing else is, as its thread may work for another call next
outside, while none runs   commits by hand                   so are its sender's later ones, until that has had the error
=========================  ================================  ==========================================================

With ``holds_commits=False``, a record counts for nobody, and a shared producer drops it alone.

Outside calls, a sender may *answer* for its records, so that no call fails for them. It must then be sure to get their error
before it does anything else with them: it sends in a block that it has opened, or it has created the producer and alone has used
it. A ``flush`` is not enough, because a thread of a pool may run one call's ``send`` and another call's ``flush``.

A producer is in one of three states:

* ``PRIVATE``: only records of the last row have been sent, so the producer is a plain script's.
* ``STOPPED``: such a producer has failed. Nothing would send its records again, so it accepts no more, which keeps their order.
* ``SHARED``: a record of the first two rows has been sent. A failure stops nobody but its sender. A stopped producer gets here
  too, unless that record is from the only sender that it has had.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from ayder.client.records import Message
from ayder.client.requests.buffered_sends import (
    Loss,
    Sends,
    callers,
    current_call,
    current_calls,
    own_sends,
    program,
    running_calls,
    take_error,
)

ANSWER_S = 5.0
"""How long, in seconds, calls wait for a sender to have the error of a record that it may answer for."""
LISTED_RECORDS = 10_000
LISTED_BYTES = 16 << 20
"""Once ``dropped`` lists this much, the next failure starts a new list, even if nobody has had the error."""


class State(enum.Enum):
    PRIVATE = enum.auto()
    STOPPED = enum.auto()
    SHARED = enum.auto()


@dataclass(slots=True, eq=False)
class Entry:
    """A record from the call of ``send`` until it is stored or dropped."""

    arguments: tuple[Any, ...]
    """The fields of its ``Message``."""
    line: bytes
    untraced_line: bytes | None = None
    """The line without the trace context, if one was added."""
    waiters: Sequence[Sends] = ()
    """Those who learn of its loss. The first is its sender."""
    answerer: Sends | None = None
    """Its sender, if that may answer for it."""
    is_ordered: bool = True
    """Whether it may be stored only if its sender's earlier ordered records are."""
    is_done: bool = False
    """Whether it is stored or dropped, as all earlier records of the producer are."""

    @property
    def message(self) -> Message:
        return Message(*self.arguments)


class Senders:
    """The senders of one producer in one process. ``creator`` is ``None`` if a call has created the producer."""

    def __init__(self, creator: Sends | None, now: Callable[[], float], *, holds_commits: bool) -> None:
        self.now = now
        self.holds_commits = holds_commits
        self.state = State.PRIVATE
        self.has_failed = False
        """Whether any record has been dropped. Until then, ``stop_of`` need not be asked."""
        self.in_blocks: list[Sends] = []
        """The senders that have opened a block, or wait in ``send``. Either raises their errors when it ends."""
        self.last_error: Exception | None = None
        """Why the last record was dropped that was sent outside calls and blocks or, once stopped, why the producer is."""
        self._only_sender = creator
        self._dropped = WeakKeyDictionary[Sends, list[Entry]]()
        """For each call, and for ``program``."""

    def attribute(self, entry: Entry) -> None:
        """Fill in whose a record is that the caller sends now."""
        if calls := current_calls():
            self.state = State.SHARED
            self._only_sender = None
            for call in calls:
                call.has_sent = True
            if self.holds_commits:
                entry.waiters = calls
                entry.answerer = calls[0]
            else:
                entry.waiters = calls[0], program
                entry.is_ordered = False
            return

        sender = own_sends()
        if sender is not self._only_sender:
            self._only_sender = None
        if sender is self._only_sender or sender in self.in_blocks:
            entry.answerer = sender
        entry.waiters = sender, program
        if running_calls and not (self.state is State.STOPPED and sender is self._only_sender):
            self.state = State.SHARED
            entry.is_ordered = False
            if self.holds_commits:
                entry.waiters = sender, program, *running_calls.copy()
                for call in entry.waiters[2:]:
                    call.has_sent = True
        elif self.state is State.SHARED and not self.holds_commits:
            entry.is_ordered = False

    def stop_of(self, entry: Entry) -> Exception | None:
        """Return the error because of which a record may not be sent, if there is one."""
        if self.state is State.STOPPED:
            return self.last_error
        loss = entry.waiters[0].stops.get(self) if entry.is_ordered else None
        return None if loss is None else loss.error

    def fail(self, entries: Sequence[Entry], error: Exception) -> None:
        """Drop the records of a new failure."""
        self.has_failed = True
        if self.state is State.PRIVATE:
            self.last_error = error
            self.state = State.STOPPED
        for holder in {_holder_of(entry.waiters) for entry in entries}:
            listed = self._dropped.get(holder, [])
            is_full = len(listed) >= LISTED_RECORDS or sum(len(entry.line) for entry in listed) >= LISTED_BYTES
            if is_full or not any(producer is self for producer, _ in holder.losses.copy()):
                self._dropped.pop(holder, None)
        for entry in entries:
            self.drop(entry, error)

    def drop(self, entry: Entry, error: Exception) -> None:
        waiters = entry.waiters  # before the check, because another thread may be finishing the record
        if entry.is_done:
            return
        sender = waiters[0]
        holder = _holder_of(waiters)
        may_answer_later = holder is program and entry.answerer is not None and self.holds_commits
        key = self, entry.answerer
        loss = sender.losses.setdefault(key, Loss(error, self, sender, self.now() + ANSWER_S if may_answer_later else -math.inf))
        if entry.is_ordered:
            sender.stops.setdefault(self, loss)
        if holder is program and sender not in self.in_blocks:
            self.last_error = error
        for waiter in waiters[1:]:
            waiter.losses[key] = loss
        self._dropped.setdefault(holder, []).append(entry)
        entry.is_done = True  # last, so that nobody sees it done and has no loss

    def dropped(self) -> list[Message]:
        """Return the records that were last dropped in the caller's call or, outside any, outside all."""
        return [entry.message for entry in self._dropped.get(current_call() or program, []).copy()]

    def take_own_error(self) -> Exception | None:
        """Return the error of the caller's own dropped records, which has then been had."""
        takers = callers()
        return take_error(takers, lambda loss: loss.producer is self and (loss.sender in takers or self.state is State.STOPPED))

    def take_error(self, earlier_error: Exception | None) -> Exception | None:
        """Return the error with which a flush ends, given ``last_error`` when it began.

        That is one of any record that counts for the caller, except those of another sender's block. Outside calls, several
        threads may be flushing the same record, so one that is dropped meanwhile counts even if another has had its error.
        """
        takers = callers()
        others = [sender for sender in self.in_blocks.copy() if sender not in takers]
        error = take_error(takers, lambda loss: loss.producer is self and loss.sender not in others)
        if program in takers and (self.state is State.STOPPED or self.last_error is not earlier_error):
            return error or self.last_error
        return error

    def take_unreported_error(self) -> Exception | None:
        """Return an error that the caller's call has not had or, outside any, that nobody has. No sender has had it thereby."""
        if (call := current_call()) is None:
            return take_error([program], lambda loss: loss.producer is self)
        return next((loss.error for loss in call.losses.copy().values() if loss.producer is self and loss.sender is call), None)


def _holder_of(waiters: Sequence[Sends]) -> Sends:
    return program if not waiters or program in waiters else waiters[0]
