"""Draws a *plan* from a seed: an application, as data that ``driver.py`` and ``driver.mjs`` carry out.

A plan has producers, *runners* (workers and consumers), and *waves* of inputs. The value of an input holds a *script* for each
call of its handler, and the last script repeats. A script is a list of steps:

==============  ==================================================================================================================
``send``        Send a record, which the node rejects if ``rejected``. JavaScript awaits it if ``awaited``
``flush``       Flush a producer. An error of ``flush``, ``send`` or ``block`` ends the script, unless the step has ``catch``
``block``       Run ``steps`` in a ``with`` block of a new producer (Python only)
``in_context``  Run ``steps`` in another thread or task that has the call's context
``visit``       Let a *visitor* run ``steps``, outside any call's context, and wait until it ends or reaches a step ``resume``.
                To the client, a thread pool, an event emitter and a web request are all visitors
``sleep``       Wait for ``seconds``
``wait``        Wait until the test has created the file ``name``
``raise``       Raise an exception
``outage``      Make the proxy apply ``fault`` to all requests, for longer than the timeout of its client
``kill``        Send SIGKILL to this process after ``seconds``, once in the whole run
==============  ==================================================================================================================

After its script, the handler of an input with ``transaction`` finishes that input in one. If it is ``"caught"``, so is its error.
"""

import random

from tests.support.waiting import HANG_S

PROXIED_TIMEOUT_S = 1
LEASE_S = 10
BACKOFF_S = 0.02
OUTAGE_FAULTS = ("drop-request", "drop-request", "drop-response", "502", "silence")
FEATURES = {"rejections": 0.8, "visitors": 0.65, "outages": 0.4, "kills": 0.25, "exceptions": 0.3, "transactions": 0.35}
"""The share of the plans that have each feature. A fault that one feature would excuse shows in the plans without it."""


def draw_plan(language, seed):
    return _Drawing(language, random.Random(f"{language} {seed}")).plan()


def producer(*, shared=True, holds_commits=True, proxied=False, linger=0, in_block=False):
    """Describe a producer. Each sender creates its own unless it is ``shared``. ``in_block`` runs the program in its block."""
    return {"shared": shared, "holds_commits": holds_commits, "proxied": proxied, "linger": linger, "in_block": in_block}


def send(name, *, rejected=False, awaited=False, catch=False):
    return {"do": "send", "producer": name, "rejected": rejected, "awaited": awaited, "catch": catch}


def flush(name, *, catch=False):
    return {"do": "flush", "producer": name, "catch": catch}


class _Drawing:
    def __init__(self, language, rng):
        self.rng = rng
        self.is_python = language == "python"
        self.backend = rng.choice(("blocking", "blocking", "blocking", "asyncio", "trio")) if self.is_python else "javascript"
        self.features = [name for name, share in FEATURES.items() if self.chance(share)]
        self.producers = {"shared": self.producer(), "own": self.producer(shared=False)}
        if self.chance(0.4):
            self.producers["second"] = self.producer()
        if self.chance(0.4):
            self.producers["logs"] = self.producer(holds_commits=False, proxied="outages" in self.features and self.chance(0.5))
        if "outages" in self.features:
            self.producers["remote"] = self.producer(proxied=True)
            self.producers["own_remote"] = self.producer(shared=False, proxied=True)

    def chance(self, share):
        return self.rng.random() < share

    def producer(self, **traits):
        return producer(linger=self.rng.choice((0, 0, 0.02, 0.2)), in_block=self.chance(0.7), **traits)

    def plan(self):
        runners = {f"runner{number}": self.runner() for number in range(self.rng.choice((1, 2, 2, 3)))}
        waves = [self.wave(runners) for _ in range(self.rng.randint(4, 6))]
        if "outages" in self.features:
            for wave in self.rng.sample(waves, 2):
                self.rng.choice(wave)["scripts"][0][:0] = self.outage()
        if "kills" in self.features:
            script = self.rng.choice(self.rng.choice(waves))["scripts"][0]
            script.insert(self.rng.randint(0, len(script)), {"do": "kill", "seconds": self.rng.choice((0, 0.005, 0.03, 0.1))})

        shared = [name for name, traits in self.producers.items() if traits["shared"]]
        uses_all = [step for name in shared for step in (send(name), flush(name))]
        return {
            "backend": self.backend,
            "features": self.features,
            "timeout": HANG_S,
            "proxied_timeout": PROXIED_TIMEOUT_S,
            "producers": self.producers,
            "runners": runners,
            "waves": waves,
            "last_wave": [{"runner": name, "partition": 0, "scripts": [uses_all]} for name in runners],
        }

    def runner(self):
        """Return a runner. Its ``options`` are those of Python's method, and ``retries`` says when an input is dead."""
        kinds = ["run", "run", "consume", "consume", "consume_batches"]
        if self.is_python:
            kinds += ["jobs", "worker"]
        kind = self.rng.choice(kinds)
        retries = {"max_attempts": self.rng.choice((2, 3, 5)), "backoff": [BACKOFF_S]}
        if kind == "run":
            options = {"lease": LEASE_S, "concurrency": self.rng.choice((1, 2, 4))}
            if self.backend == "blocking" and self.chance(0.4):
                options |= {"processes": True, "concurrency": self.rng.choice((1, 2))}
        elif kind in ("jobs", "worker"):
            options = {"lease": LEASE_S, "batch": self.rng.choice((1, 5))}
        else:
            options = {"commit_interval": self.rng.choice((0.01, 0.1, 0.3))}
            if kind == "consume_batches":
                options |= {"size": self.rng.choice((2, 4)), "max_wait": 0.02}
            if self.chance(0.45):
                retries = None
                if self.is_python and self.chance(0.5):
                    options["share"] = False
        return {"kind": kind, "options": options, "retries": retries}

    def wave(self, runners):
        """Return the inputs that are published together. Some waves have few faults, so that most of their calls must succeed."""
        fault_rate = self.rng.choice((0.05, 0.15, 0.3))
        return [self.input(name, runner, fault_rate) for name, runner in runners.items() for _ in range(self.rng.randint(2, 7))]

    def input(self, name, runner, fault_rate):
        if runner["retries"] and "rejections" in self.features and self.chance(fault_rate / 3):
            scripts = [[send("shared", rejected=True)]]  # it must end as a dead letter
        else:
            scripts = [self.script(fault_rate) for _ in range(self.rng.choice((1, 1, 2)))]
            scripts.append([send(self.producer_name())])
        transaction = self.rng.choice((None, None, "caught", "uncaught")) if "transactions" in self.features else None
        return {"runner": name, "partition": self.rng.randrange(2), "scripts": scripts, "transaction": transaction}

    def outage(self):
        """Return steps that lose a record in an outage. A visitor may have the same error while the call is still running."""
        steps = [{"do": "outage", "fault": self.rng.choice(OUTAGE_FAULTS)}, self.send("remote", 0)]
        if "visitors" in self.features and self.chance(0.6):
            steps.append({"do": "visit", "steps": [send("remote", awaited=True, catch=True), flush("remote", catch=True)]})
        return steps

    def producer_name(self):
        return self.rng.choice(["shared", "shared", *self.producers])

    def send(self, name, fault_rate, *, catch=None):
        rejected = "rejections" in self.features and self.chance(fault_rate)
        return send(name, rejected=rejected, awaited=self.chance(0.2), catch=self.chance(0.6) if catch is None else catch)

    def sleep(self):
        return {"do": "sleep", "seconds": self.rng.choice((0.001, 0.01, 0.04))}

    def script(self, fault_rate):
        steps = []
        name = self.producer_name()
        for _ in range(self.rng.randint(0, 5)):
            if self.chance(0.25):
                name = self.producer_name()
            steps.append(self.step(name, fault_rate, is_used=any(_sends_to(step, name) for step in steps)))
        if "exceptions" in self.features and self.chance(fault_rate / 2):
            steps.append({"do": "raise"})
        return steps

    def step(self, name, fault_rate, *, is_used):
        weights = {"send": 10, "flush": 3, "sleep": 3, "in_context": 1, "block": self.is_python}
        weights["visit"] = 4 * ("visitors" in self.features)
        (kind,) = self.rng.choices(list(weights), list(weights.values()))
        if kind == "send":
            return self.send(name, fault_rate)
        if kind == "flush":
            return flush(name, catch=self.chance(0.7))
        if kind == "sleep":
            return self.sleep()
        if kind == "in_context":
            return {"do": "in_context", "steps": [self.send(name, fault_rate, catch=True)]}
        if kind == "block":
            return self.block([self.send("own", fault_rate, catch=True) for _ in range(2)], catch=self.chance(0.6))
        return {"do": "visit", "steps": self.visit(name, fault_rate, is_used=is_used)}

    def block(self, steps, *, catch):
        return {"do": "block", "producer": steps[0]["producer"], "steps": steps, "catch": catch}

    def visit(self, name, fault_rate, *, is_used):
        """Return a visitor's script. It answers for its records in about half of the cases."""
        if self.chance(0.4):
            name = self.rng.choice([name for name, traits in self.producers.items() if not traits["shared"]])
        is_shared = self.producers[name]["shared"]
        steps = [self.send(name, 2 * fault_rate, catch=True) for _ in range(self.rng.choice((1, 1, 2)))]
        if not self.is_python:
            steps = [step | {"awaited": self.chance(0.5)} for step in steps]
        if self.chance(0.5):
            steps += [{"do": "resume"}, self.sleep()]

        if self.is_python and not is_shared and self.chance(0.5):
            steps = [self.block(steps, catch=True)]
        elif self.chance(0.9 if self.is_python and not is_shared else 0.5):  # calls wait five seconds for an owner's flush
            steps.append(flush(name, catch=True))

        # A visitor may come after the call has ended, unless it would make a shared producer that of a plain script.
        if (is_used or not is_shared) and self.chance(0.3):
            steps[:0] = [{"do": "resume"}, self.sleep()]
        return steps


def _sends_to(step, name):
    return step["do"] == "send" and step["producer"] == name
