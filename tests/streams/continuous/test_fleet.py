"""A wrong clock costs no other record, and lateness follows from the log alone. ``fleet.py`` has the scenarios."""

import copy
import math
import random
import re
from itertools import groupby

import pytest

from tests.streams.fleet import HOUR, KINDS, RANDOM_SCENARIOS, RUN, SCENARIOS, YEAR, Leader, Scenario, definition, event_ms
from tests.support.soak import short_and_long

MEANT = [name for name in SCENARIOS if name.startswith("test")]
"""The scenarios whose future times are no mistake."""
WRONG_CLOCKS = [name for name in SCENARIOS if re.search("fast|ahead|slow|seconds|1970|wrong", name)]


def every_case(names):
    return pytest.mark.parametrize(("name", "kind"), [(name, kind) for name in names for kind in KINDS])


def keeping_late_records(kind, **settings):
    body = definition(kind, **settings)
    body["into"]["late"] = "late"
    return body


def late_positions(leader):
    return [(copy.source, copy.partition, copy.offset) for copy in leader.late]


def watermarks_by_the_rules(scenario, lateness_ms):
    """Yield each record with the watermark that it meets, as the manual defines that while no partition is idle."""
    reached = dict.fromkeys(scenario.inputs, -math.inf)
    not_ahead_at = dict.fromkeys(scenario.inputs, -math.inf)
    for written, records in groupby(scenario.log, key=lambda record: record.written_ms):
        with_a_lead = set()
        for record in records:
            yield record, min(reached.values()) - lateness_ms
            key, at = (record.source, record.partition), event_ms(record.fields["at"])
            if at > written + 24 * HOUR:
                continue
            if at > written:
                with_a_lead.add(key)
            elif abs(at) < YEAR and max(reached.values()) > written - 24 * HOUR:
                reached[key] = at if reached[key] == -math.inf else reached[key]
            else:
                reached[key] = max(reached[key], at)
                not_ahead_at[key] = written
        for key in with_a_lead:
            if written - not_ahead_at[key] >= 5000:
                reached[key] = written


def late_by_the_rules(scenario):
    late = []
    for record, watermark_ms in watermarks_by_the_rules(scenario, lateness_ms=5000):
        if scenario.kind == "join":
            is_late = event_ms(record.fields["at"]) < watermark_ms - 1000
        else:
            is_late = any(end <= watermark_ms for _, end in scenario.places_of(record.fields["id"]))
        if is_late:
            late.append((record.source, record.partition, record.offset))
    return late


@pytest.mark.sampled
@every_case(WRONG_CLOCKS)
@pytest.mark.parametrize("is_strict", [False, True], ids=["defaults", "strict"])
@short_and_long("seeds", range(1), range(1, 4))
def test_a_wrong_clock_costs_no_good_record(name, kind, is_strict, seeds):
    body = definition(kind, is_strict=is_strict)
    for seed in seeds:
        with_wrong_clock = Leader(Scenario(name, kind, seed), body).run()
        without = Leader(Scenario(name, kind, seed, only_good=True), body).run()
        assert with_wrong_clock.missing() <= without.missing()
        assert max(with_wrong_clock.found().values()) == 1


@pytest.mark.sampled
@every_case([*SCENARIOS, *RANDOM_SCENARIOS])
@short_and_long("seeds", range(1), range(1, 6))
def test_a_replay_drops_the_same_records_whatever_its_batches_and_leaders(name, kind, seeds):
    for seed in seeds:
        scenario = Scenario(name, kind, seed)
        body = keeping_late_records(kind)
        replay = Leader(scenario, body).run(created=scenario.last_sent, chance=random.Random(seed))
        if kind == "session":  # the model has no sessions, so compare with the largest batches and a single leader
            assert late_positions(replay) == late_positions(Leader(scenario, body).run(created=scenario.last_sent))
        else:
            assert late_positions(replay) == late_by_the_rules(scenario)
        assert max(replay.found().values(), default=1) == 1


@pytest.mark.slow
@pytest.mark.all_cases
@pytest.mark.parametrize("name", RANDOM_SCENARIOS)
@short_and_long("seeds", range(20), range(20, 300))
def test_a_live_query_without_idle_partitions_follows_the_same_rules(name, seeds):
    body = keeping_late_records("tumbling") | {"idle_ms": HOUR}
    for seed in seeds:
        scenario = Scenario(name, "tumbling", seed)
        live = Leader(scenario, body).run(until=scenario.last_sent + 1000, chance=random.Random(seed))
        assert late_positions(live) == late_by_the_rules(scenario)


@pytest.mark.sampled
@every_case([name for name in SCENARIOS if name not in MEANT])
def test_a_replay_adds_only_the_records_that_were_late_for_an_idle_partition(name, kind):
    scenario = Scenario(name, kind, seed=0)
    live = Leader(scenario, definition(kind)).run()
    replay = Leader(scenario, definition(kind)).run(created=scenario.last_sent)
    if "stalls" in name:
        assert replay.missing() <= live.missing()
    else:
        assert replay.missing() == live.missing()


def advised(body, status):
    """Return the definition with every change that the status asks for."""
    body = copy.deepcopy(body)
    text = " ".join(status)
    for setting, value in re.findall(r'"(idle_ms|allowed_lateness_ms)":(\d+)', text):
        (body["window"] if setting == "allowed_lateness_ms" else body)[setting] = int(value)
    if "with into.late" in text:
        body["into"]["late"] = "late"
    return body


@pytest.mark.sampled
@every_case([name for name in SCENARIOS if name not in MEANT])
@short_and_long("seeds", range(1), range(1, 6))
def test_a_query_loses_nothing_or_gives_advice_that_works(name, kind, seeds):
    for seed in seeds:
        scenario = Scenario(name, kind, seed)
        first = Leader(scenario, definition(kind, is_strict=True)).run()
        if not first.missing():
            continue
        assert first.status()
        body = advised(definition(kind, is_strict=True), first.status())
        for created in (0, RUN):  # the same traffic again, and a replay of it
            second = Leader(scenario, body).run(created=created)
            assert second.missing() <= second.in_late_topic(), (first.status(), second.status())


@pytest.mark.sampled
@every_case(["healthy", "replay, all in the past", *MEANT])
def test_a_query_that_loses_nothing_has_no_warning(name, kind):
    body = definition(kind, is_strict=True) | {"future_times": name in MEANT}
    leader = Leader(Scenario(name, kind, seed=0), body).run()
    assert not leader.missing()
    assert leader.status() == []


@pytest.mark.sampled
@every_case(["year fast once, 1 partition", "an hour fast", "10 s ahead inside an older upload", "test, all in the future"])
def test_the_status_names_a_record_whose_window_waits_for_its_future_time(name, kind):
    scenario = Scenario(name, kind, seed=0)
    [reason] = Leader(scenario, definition(kind)).run().status()
    offset, partition = map(int, re.search(r"future, as in the record at offset (\d+) of partition (\d+)", reason).groups())
    named = next(record for record in scenario.log if (record.partition, record.offset) == (partition, offset))
    assert named.fields["at"] > named.written_ms
    assert '"future_times":true' in reason


@pytest.mark.sampled
@every_case([name for name in SCENARIOS if name not in MEANT])
@short_and_long("seeds", range(1), range(1, 6))
def test_every_good_record_is_in_the_result_or_the_late_topic(name, kind, seeds):
    for seed in seeds:
        scenario = Scenario(name, kind, seed)
        for chance in (None, random.Random(seed)):
            leader = Leader(scenario, keeping_late_records(kind, is_strict=True)).run(chance=chance)
            assert len(leader.late) == len(set(late_positions(leader)))
            assert max(leader.found().values(), default=1) == 1
            assert not leader.in_late_topic() & leader.found().keys()
            assert leader.missing() <= leader.in_late_topic()


@pytest.mark.sampled
def test_a_time_that_is_ahead_does_not_let_the_clock_expire_more_unmatched_records_during_a_pause():
    body = definition("join", is_strict=True) | {"join": {"type": "left"}}
    name = "upload that stalls, with a wrong clock"
    with_wrong_clock = Leader(Scenario(name, "join", seed=0), body).run()
    assert with_wrong_clock.missing() == Leader(Scenario(name, "join", seed=0, only_good=True), body).run().missing()


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["tumbling", "session"])
@pytest.mark.parametrize("name", ["2 s fast", "10 s fast, alone in a partition"])
def test_a_time_that_is_ahead_gets_its_row_when_that_time_has_come(name, kind):
    scenario = Scenario(name, kind, seed=0)
    leader = Leader(scenario, definition(kind)).run(until=4 * RUN)
    assert {number for number, _ in leader.found()} == set(range(len(scenario.readings)))
    assert leader.status() == []


@pytest.mark.sampled
@pytest.mark.parametrize("idle_ms", [0, 10_000])
def test_a_partition_at_1970_holds_no_window_while_others_are_live(idle_ms):
    scenario = Scenario("1970, alone in a partition", "tumbling", seed=0)
    leader = Leader(scenario, definition("tumbling") | {"idle_ms": idle_ms}).run(until=RUN + 2000)
    assert leader.found().keys() & scenario.expected()
