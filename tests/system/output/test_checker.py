"""Each check of the model fails on a short history, and passes on one that differs only in what the rule allows."""

import json

import pytest

from tests.system.output.checker import Checker, Outcome
from tests.system.output.ledger import Ledger
from tests.system.output.plans import producer

PRODUCERS = {"shared": producer(), "own": producer(shared=False), "logs": producer(holds_commits=False)}
RUNNERS = {
    "worker": {"kind": "run", "options": {"concurrency": 2}, "retries": {"max_attempts": 2}},
    "consumer": {"kind": "consume", "options": {}, "retries": None},
}

# `a1` and `a2` are calls for the input `a`, and `v` is a visitor. A `good` record is stored, and a `dropped` one is not.
# An operation succeeds unless it ends in `error`, and uses the shared producer unless it names another.
HISTORIES = [
    ("worker", "a1 begin; a1 bad; a1 end", "lost output"),
    ("worker", "a1 begin; a1 bad; a1 end; a2 begin; a2 good; a2 end", None),
    ("worker", "a1 begin; a1 bad; a1 flush error; a1 end", None),
    ("worker", "a1 begin; a1 bad logs; a1 end", None),
    ("worker", "a1 begin; a1 bad; v flush error; a1 end", "lost output"),
    ("worker", "a1 begin; v bad; v flush error; a1 end", "lost output"),
    ("worker", "a1 begin; v bad own; v flush own error; a1 end", None),
    ("worker", "a1 begin; v bad; a1 flush error; a1 end", None),
    ("worker", "a1 begin; a1 bad logs; a1 flush logs; a1 end", "false flush"),
    ("worker", "a1 begin; a1 bad; a1 good; a1 flush error; a1 end", "gap"),
    ("worker", "a1 begin; a1 bad; a1 dropped; a1 flush error; a1 good; a1 end", None),
    ("worker", "a1 begin; a1 bad logs; a1 end; b1 begin; b1 flush logs error; b1 end", "foreign error"),
    ("worker", "a1 begin; a1 bad logs; a1 dropped logs; a1 end", "needless drop"),
    ("worker", "a1 begin; a1 bad; a1 dropped error; a1 end; a2 begin; a2 end", "needless repeat"),
    ("worker", "a1 begin; a1 bad; a1 dropped error; a1 joined; a1 end; a2 begin; a2 end", None),
    ("worker", "a1 begin; a1 end; v bad; v dropped; v flush error", None),
    ("worker", "a1 begin; a1 end; v bad; v flush error; v dropped", "needless drop"),
    ("worker", "a1 begin; v bad; v dropped; a1 end; a2 begin; a2 end", "needless drop"),
    ("worker", "a1 begin; v bad; a1 end; a2 begin; a2 end", None),
    ("worker", "a1 begin; v bad; a1 end; a2 begin; a2 end; a3 begin; a3 end", "needless repeat"),
    ("worker", "a1 begin; v bad own; v flush own error; a1 end; a2 begin; a2 end", "needless repeat"),
    ("worker", "a1 begin; a1 end; stall; a2 begin; a2 end", None),
    ("worker", "a1 begin; a1 bad; a1 end; dead a", "needless death"),
    ("worker", "a1 begin; a1 bad; a1 end; a2 begin; a2 bad; a2 end; dead a", None),
    ("worker", "a1 begin; a1 bad; a1 end; exit; a2 begin; a2 end", "needless exit"),
    ("consumer", "a1 begin; a1 bad; a1 end; b1 begin; b1 dropped; b1 end; exit; a2 begin; a2 end; b2 begin; b2 end", None),
    ("consumer", "a1 begin; a1 end; b1 begin; b1 bad; b1 end; exit; a2 begin; a2 end; b2 begin; b2 end", "needless repeat"),
    ("consumer", "a1 begin; a1 good; a1 end; exit", "needless exit"),
]


def events_of(runner, number, words):
    match words:
        case ["dead", _]:
            return []
        case [event]:
            return [{"event": event, "runner": runner, "run": "run", "reason": ""}]
        case [sender, "begin" | "end" | "joined" as event]:
            return [{"event": event, "sender": sender, "inputs": [sender[0]], "run": "run", "driver": 1, "outcome": "returned"}]
        case [sender, action, *rest]:
            name = next((word for word in rest if word in PRODUCERS), "shared")
            start = {"event": "flush" if action == "flush" else "send", "sender": sender, "producer": name, "name": name}
            record = {"record": f"{action} {number}", "rejected": action == "bad", "awaited": False}
            return [start | record, {"event": "error" if "error" in rest else "ok", "sender": sender}]


@pytest.mark.parametrize(("runner", "history", "expected"), HISTORIES)
def test_a_history_fails_only_the_check_that_it_violates(tmp_path, runner, history, expected):
    steps = [step.split() for step in f"wave; {history}".split(";")]
    events = [event for number, words in enumerate(steps) for event in events_of(runner, number, words)]
    (tmp_path / "ledger").write_text("".join(json.dumps({"process": 1, **event}) + "\n" for event in events))
    inputs = {words[0][0] for words in steps if "begin" in words}
    dead = {words[1] for words in steps if words[0] == "dead"}
    stored = {f"good {number}" for number in range(len(steps))}
    outcome = Outcome(dict.fromkeys(inputs, RUNNERS[runner]), inputs - dead, dead, stored)

    checker = Checker({"backend": "blocking", "runners": RUNNERS}, Ledger(tmp_path / "ledger", PRODUCERS), outcome)
    assert {check for check, _ in checker.violations()} == {expected} - {None}
