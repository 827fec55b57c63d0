"""Judges a run by the rule for a handler's output. It knows nothing of how a client implements that rule.

The ledger does not show the instants at which the client starts and ends a call, or learns of a failure. So each question has two
forms: what *must* hold in every order that the ledger permits, and what *may* have happened in some. A record is *at risk* if the
node rejects it, or if it goes through the proxy, whose client has so short a timeout that any pause can make it run out.

====================  ============================================================================================================
``lost output``       An input is finished, but none of its calls has returned with every record stored or excused
``false flush``       ``flush`` or an awaited ``send`` has succeeded, although a record of that sender was dropped
``gap``               A call's record is stored after a dropped one, before the call had the error
``foreign error``     A call has had an error from a producer in which no record that counts for it was at risk
``needless drop``     A record is not stored, although nothing allowed the producer to drop it
``needless repeat``   A call was repeated, although it cannot have failed or been void
``needless death``    An input is dead, although too few of its calls can have failed
``needless exit``     A worker or a consumer with retries has ended, or a consumer none of whose calls can have failed
``no recovery``       A wave has not ended, the last one has never succeeded, or the program has crashed
====================  ============================================================================================================
"""

from collections import defaultdict
from functools import cache

import attrs

from tests.system.output.ledger import NEVER


@attrs.frozen
class Outcome:
    """What the node has at the end of a run."""

    runner_of: dict
    """The runner of each input, as the plan describes it."""
    finished: set
    dead: set
    stored: set


def is_consumer(runner):
    return runner["kind"].startswith("consume")


def is_at_risk(send):
    return send.rejected or send.traits["proxied"]


def was_accepted(send):
    """Return whether the producer took the record. A ``send`` that only buffers raises the error of an earlier one."""
    return send.awaited or not send.has_failed


def errors_after(sender, send):
    """Return the operations on this record's producer from which the sender has had an error since it was sent."""
    return [one for one in sender.operations if one.has_failed and one.producer == send.producer and one.ended > send.began]


def unreported_before(operation):
    """Return the sender's earlier records in this producer, since it last had an error from it."""
    return [
        send
        for send in operation.sender.sends
        if send.producer == operation.producer and send.began < operation.began
        if not any(error.ended < operation.began for error in errors_after(operation.sender, send))
    ]


class Checker:
    def __init__(self, plan, ledger, outcome):
        self.is_python = plan["backend"] != "javascript"
        self.plan = plan
        self.ledger = ledger
        self.outcome = outcome
        self.killed = {event["process"] for event in ledger.events["kill"]}
        self.has_stalled = bool(ledger.events["stall"])
        self.strays = [send for visitor in ledger.visitors for send in visitor.sends if send.traits["holds_commits"]]
        self.calls_of = defaultdict(list)
        self.calls_in = defaultdict(list)
        for call in ledger.calls:
            self.calls_in[call.run].append(call)
            for name in call.inputs:
                self.calls_of[name].append(call)
        self.risks = cache(self.risks)

    def violations(self):
        """Return pairs of a check's name and a description."""
        checks = {
            "lost output": self.lost_output,
            "false flush": self.false_flushes,
            "gap": self.gaps,
            "foreign error": self.foreign_errors,
            "needless drop": self.needless_drops,
            "no recovery": self.crashes,
        }
        if not self.has_stalled:
            checks["needless repeat"] = self.needless_repeats
            checks["needless death"] = self.needless_deaths
            checks["needless exit"] = self.needless_exits
        return [(name, description) for name, check in checks.items() for description in check()]

    # -- which records count for a call --
    def runner(self, call):
        return self.outcome.runner_of[call.inputs[0]]

    def is_stored(self, send):
        return send.record in self.outcome.stored

    def widest_span(self, call):
        """Return times before and after which the client cannot have counted this call as running."""
        others = [other for name in call.inputs for other in self.calls_of[name]]
        if call.process != call.driver or self.runner(call)["options"].get("concurrency", 1) == 1:
            others += self.calls_in[call.run]
        others = [other for other in others if other.process == call.process]
        waves = [event["time"] for event in self.ledger.events["wave"]]
        start = max(time for time in [*waves, *(other.ended for other in others)] if time < call.began)
        end = min((time for time in [*waves, *(other.began for other in others)] if time > call.ended), default=NEVER)
        return start, end

    def may_be_answered(self, stray):
        is_owner = self.is_python and not stray.traits["shared"]
        return stray.awaited or (is_owner and bool(errors_after(stray.sender, stray)))

    def must_be_answered(self, stray):
        if stray.awaited:
            return True
        later = [one for one in stray.sender.operations if one.producer == stray.producer and one.began > stray.began]
        is_owner = self.is_python and not stray.traits["shared"]
        has_flushed = bool(later) and not later[-1].record and not any(one.has_failed for one in later[:-1])
        return is_owner and has_flushed and not self.has_stalled

    def obligations(self, call):
        """Return the records that must be stored or excused before this call may finish its inputs."""
        strays = [
            stray
            for stray in self.strays
            if stray.sender.process == call.process and call.began < stray.began and stray.ended < call.ended
            if not self.may_be_answered(stray)
        ]
        return [send for send in call.sends + strays if send.traits["holds_commits"] and was_accepted(send)]

    def risks(self, call):
        """Return the records that may have been lost, and whose error this call may get."""
        start, end = self.widest_span(call)
        strays = [
            stray
            for stray in self.strays
            if stray.sender.process == call.process and start < stray.ended and stray.began < end
            if not self.must_be_answered(stray)
        ]
        return [send for send in call.sends + strays if is_at_risk(send) and was_accepted(send)]

    # -- what a call may and must have done --
    def may_have_succeeded(self, call):
        is_settled = [self.is_stored(send) or errors_after(call, send) for send in self.obligations(call)]
        return call.outcome == "returned" and all(is_settled)

    def must_be_excused(self, call, send):
        """Return whether the call has had this record's error, if it had one. One error cannot be told from another's."""
        rivals = [other for other in self.risks(call) if other.producer == send.producer and other is not send]
        if send.sender is call:
            has_had_error = any(not error.is_in_other_thread for error in errors_after(call, send))
            return has_had_error and all(rival.sender is call for rival in rivals)
        return not rivals and any(not error.record and error.began > send.ended for error in errors_after(call, send))

    def may_have_lost_output(self, call):
        if call.outcome != "returned":
            return bool(self.risks(call))
        return any(send.traits["holds_commits"] and not self.must_be_excused(call, send) for send in self.risks(call))

    def may_have_failed(self, call):
        return call.outcome == "planned error" or self.may_have_lost_output(call)

    def repeat_of(self, call):
        """Return the next call with one of this call's inputs, or ``None``."""
        later = [other for name in call.inputs for other in self.calls_of[name] if other.began > call.began]
        return min(later, key=lambda other: other.began, default=None)

    def may_be_void(self, call):
        """Return whether an earlier call of this consumer may have lost output, and had not been repeated yet."""
        if not is_consumer(self.runner(call)):
            return False
        for earlier in self.calls_in[call.run]:
            if earlier.began < call.began and self.may_have_lost_output(earlier):
                repeat = self.repeat_of(earlier)
                # Without a repeat, it has failed only if it is dead, or for a stray record after its own commit.
                may_be_final = earlier.has_transaction or not self.outcome.finished.issuperset(earlier.inputs)
                if repeat.began > call.began if repeat else may_be_final:
                    return True
        return False

    def was_killed(self, sender):
        return not self.killed.isdisjoint((sender.process, sender.driver))

    # -- the checks --
    def lost_output(self):
        for name in sorted(self.outcome.finished):
            if not any(map(self.may_have_succeeded, self.calls_of[name])):
                yield f"{name} is finished after {[str(call) for call in self.calls_of[name]]}"

    def false_flushes(self):
        for sender in self.ledger.senders.values():
            for operation in sender.operations:
                if operation.result == "ok" and (operation.awaited or not operation.record):
                    confirmed = [operation] if operation.record else unreported_before(operation)
                    yield from (f"{operation} of {sender} confirms {send}" for send in confirmed if not self.is_stored(send))

    def gaps(self):
        for call in self.ledger.calls:
            for send in call.sends:
                if send.traits["holds_commits"] and self.is_stored(send):
                    dropped = [earlier for earlier in unreported_before(send) if not self.is_stored(earlier)]
                    yield from (f"{send} of {call} is stored after {earlier}" for earlier in dropped)

    def foreign_errors(self):
        for call in self.ledger.calls:
            for error in (operation for operation in call.operations if operation.has_failed):
                own = [*unreported_before(error), *([error] if error.awaited else [])]
                strays = [send for send in self.risks(call) if send.sender is not call and send.began < error.ended]
                has_cause = any(map(is_at_risk, own)) or any(send.producer == error.producer for send in strays)
                if not has_cause and not self.may_be_void(call):
                    yield f"{error} of {call} has failed"

    def needless_drops(self):
        # A killed process stores nothing more, and a child gets little time to do so when its worker stops.
        drivers = {call.driver for call in self.ledger.calls} - self.killed
        for sender in (sender for sender in self.ledger.senders.values() if sender.process in drivers):
            for send in sender.sends:
                if self.is_stored(send) or is_at_risk(send):
                    continue
                # A visitor's own producer may be that of a plain script, which stops.
                keeps_order = send.traits["holds_commits"] if sender.inputs else not send.traits["shared"]
                follows_loss = any(map(is_at_risk, unreported_before(send) if sender.inputs else sender.sends))
                may_be_dropped = (keeps_order and follows_loss) or (sender.inputs and self.may_be_void(sender))
                if was_accepted(send) and not may_be_dropped and not self.may_keep_order_between_calls(send):
                    yield f"{send} of {sender}"

    def may_keep_order_between_calls(self, send):
        """Return whether a Python visitor may have sent this record while no call ran, after one whose error it has not had."""
        calls = [call for call in self.ledger.calls if call.process == send.sender.process]
        if not self.is_python or any(call.began < send.began and send.ended < call.ended for call in calls):
            return False
        return send.traits["holds_commits"] and any(map(is_at_risk, unreported_before(send)))

    def needless_repeats(self):
        for call in self.ledger.calls:
            repeat = self.repeat_of(call)
            if repeat is None or (self.was_killed(call) and repeat.process != call.process):
                continue
            if not self.may_have_failed(call) and not self.may_be_void(call):
                yield f"{call} is repeated in line {repeat.began}"

    def needless_deaths(self):
        for name in sorted(self.outcome.dead):
            runner = self.outcome.runner_of[name]
            failures = sum(map(self.may_have_failed, self.calls_of[name]))
            lost_leases = 0 if is_consumer(runner) else len(self.killed)
            if failures + lost_leases < runner["retries"]["max_attempts"]:
                yield f"{name} is dead after at most {failures} failures"

    def needless_exits(self):
        for event in self.ledger.events["exit"]:
            may_raise = self.plan["runners"][event["runner"]]["retries"] is None
            if not may_raise or not any(map(self.may_have_failed, self.calls_in[event["run"]])):
                yield f"{event['runner']} has ended in line {event['time']}: {event['reason']}"

    def crashes(self):
        return (f"line {event['time']}: {event['error']}" for event in self.ledger.events["crash"])
