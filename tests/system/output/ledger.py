"""Reads a *ledger*: the events of one run, which all its processes append to one file. An event's line number is its time.

===================  ==================================================================================================
``wave``             Earlier inputs are all finished or dead, and the next ones are not yet published
``begin``, ``end``   A handler starts and ends its script. A *run* is one call of ``run``, ``consume`` or the like
``send``, ``flush``  A sender is about to do this. The end of a producer's block is a ``flush``
``ok``, ``error``    How that sender's operation has ended
``joined``           In Python, that operation has run in another thread or task, with the sender's context
``transaction``      A call is about to finish its inputs in a transaction
``exit``             A run has ended before it was stopped, and is started again
``kill``             This process is about to be killed
``stall``            The process or the node was paused for seconds, so leases may have run out
``crash``            A sender has had an exception that is not an ``AyderError``
===================  ==================================================================================================
"""

import json
import math
from collections import defaultdict

import attrs

NEVER = math.inf


@attrs.define(eq=False)
class Sender:
    """A call, or a visitor, which has no inputs."""

    id: str
    process: int
    operations: list = attrs.Factory(list)
    inputs: tuple = ()
    run: str = ""
    driver: int = 0
    """The process that has started the run. It differs from ``process`` in a child."""
    began: float = NEVER
    ended: float = NEVER
    outcome: str = ""
    has_transaction: bool = False

    def __str__(self):
        who = f"call {self.id} of {', '.join(self.inputs)} (line {self.began})"
        return who if self.inputs else f"visitor {self.id}"

    @property
    def sends(self):
        return [operation for operation in self.operations if operation.record]


@attrs.define(eq=False)
class Operation:
    """A ``send``, or a ``flush``, which has no record."""

    sender: Sender
    producer: str
    began: int
    ended: float = NEVER
    result: str = ""
    record: str = ""
    traits: dict = attrs.Factory(dict)
    """What the plan says about the producer."""
    rejected: bool = False
    awaited: bool = False
    """Whether this ``send`` has waited until its record was stored."""
    is_in_other_thread: bool = False

    def __str__(self):
        return f"record {self.record} (line {self.began})" if self.record else f"flush (line {self.began})"

    @property
    def has_failed(self):
        return self.result == "error"


class Ledger:
    def __init__(self, path, producers):
        self.senders = {}
        self.events = defaultdict(list)
        """The events of each kind, with their ``time``."""
        *lines, _unfinished = path.read_text().split("\n")
        for time, line in enumerate(lines, 1):
            event = json.loads(line) | {"time": time}
            self.events[event["event"]].append(event)
            if "sender" in event:
                self._add(event, producers)
        self.calls = [sender for sender in self.senders.values() if sender.inputs]
        self.visitors = [sender for sender in self.senders.values() if not sender.inputs]

    def _add(self, event, producers):
        sender = self.senders.setdefault(event["sender"], Sender(event["sender"], event["process"]))
        time = event["time"]
        match event["event"]:
            case "begin":
                sender.began = time
                sender.inputs = tuple(event["inputs"])
                sender.run = event["run"]
                sender.driver = event["driver"]
            case "end":
                sender.ended = time
                sender.outcome = event["outcome"]
            case "transaction":
                sender.has_transaction = True
            case "joined":
                sender.operations[-1].is_in_other_thread = True
            case "send":
                details = {name: event[name] for name in ("record", "rejected", "awaited")}
                sender.operations.append(Operation(sender, event["producer"], time, traits=producers[event["name"]], **details))
            case "flush":
                sender.operations.append(Operation(sender, event["producer"], time))
            case result:
                sender.operations[-1].ended = time
                sender.operations[-1].result = result
