"""Whatever a fleet's clocks do, a query loses nothing or says why, and its advice works. ``fleet.py`` has the scenarios."""

import copy
import json
import random
import re

import pytest

from tests.streams.fleet import KINDS, RUN, SCENARIOS, Leader, Scenario, definition
from tests.support.soak import short_and_long

every_case = pytest.mark.parametrize(("name", "kind"), [(name, kind) for name in SCENARIOS for kind in KINDS])
FAST_CLOCKS = [name for name in SCENARIOS if re.search("fast|ahead", name)]


def advised(body, status):
    """Return the definition with every change that the status asks for. Where it offers several, the first is taken."""
    body = copy.deepcopy(body)
    text = " ".join(status)
    for setting, value in re.findall(r'"(max_ahead_ms|idle_ms|allowed_lateness_ms)":(\d+)', text):
        (body["window"] if setting == "allowed_lateness_ms" else body)[setting] = int(value)
    if "with into.late" in text:
        body["into"]["late"] = "late"
    if condition := re.search(r"with the filter (\{.*?\})", text):
        body["filter"] = json.loads(condition[1])
    else:
        for numbers, source in re.findall(r'"partitions":(\[.*?\]) in (\w+)', text):
            body[source]["partitions"] = json.loads(numbers)
    return body


def with_options(kind):
    body = definition(kind) | {"max_ahead_ms": 0}
    body["into"]["late"] = "late"
    return body


@pytest.mark.sampled
@every_case
@short_and_long("seeds", range(1), range(1, 6))
def test_a_query_loses_nothing_or_gives_advice_that_works(name, kind, seeds):
    for seed in seeds:
        scenario = Scenario(name, kind, seed)
        first = Leader(scenario, definition(kind)).run()
        assert max(first.found().values(), default=1) == 1
        if not first.missing():
            continue
        assert first.status()

        body = advised(definition(kind), first.status())
        if "stalls" in name:  # the pause makes records late only once the future time no longer does
            body = advised(body, Leader(scenario, body).run().status())
        excused = set()
        if "back to 1970" in name and "filter" not in body:  # leaving out a partition also drops its few good readings
            excused = {place for place in scenario.expected() if scenario.readings[place[0]].device == 7}
        for created in (0, RUN):  # the same traffic again, and a replay of it
            second = Leader(scenario, body).run(created=created)
            assert second.missing() - excused <= second.in_late_topic(), (first.status(), second.status())


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "name", ["healthy", "replay, all in the past", "test, all in the future", "test, flushed by a future time"]
)
@pytest.mark.sampled
def test_a_query_that_loses_nothing_has_no_warning(name, kind):
    leader = Leader(Scenario(name, kind, seed=0), definition(kind)).run()
    assert not leader.missing()
    assert leader.status() == []


@pytest.mark.sampled
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", [name for name in FAST_CLOCKS if name not in ("2 s fast", "year fast once, 4 partitions")])
def test_the_warning_names_a_record_with_a_future_time(name, kind):
    scenario = Scenario(name, kind, seed=0)
    leader = Leader(scenario, definition(kind)).run()
    [warning] = leader.status()
    offset, partition = map(int, re.search(r"future .* the record at offset (\d+) of partition (\d+)", warning).groups())
    named = next(record for record in scenario.log if (record.partition, record.offset) == (partition, offset))
    assert not scenario.readings[named.fields["id"]].is_good


@pytest.mark.sampled
@every_case
@short_and_long("seeds", range(1), range(1, 6))
def test_with_both_options_every_record_is_in_the_result_or_the_late_topic(name, kind, seeds):
    for seed in seeds:
        scenario = Scenario(name, kind, seed)
        for created, crashes in [(0, None), (0, random.Random(seed)), (RUN, None)]:
            leader = Leader(scenario, with_options(kind)).run(created=created, crashes=crashes)
            copied = [(copy.source, copy.partition, copy.offset) for copy in leader.late]
            assert len(copied) == len(set(copied))
            assert max(leader.found().values(), default=1) == 1
            assert not leader.in_late_topic() & leader.found().keys()
            if leader.missing() - leader.in_late_topic():
                assert re.search("1970|test,", name)
                assert crashes or leader.status()[-1].startswith("windows stay open, because")


@pytest.mark.sampled
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", FAST_CLOCKS)
def test_with_max_ahead_a_fast_clock_costs_no_other_record(name, kind):
    scenario = Scenario(name, kind, seed=0)
    live = Leader(scenario, with_options(kind)).run()
    assert not live.missing()
    assert not live.late

    good = scenario.expected()
    for created, crashes in [(0, random.Random(0)), (RUN, None)]:
        assert Leader(scenario, with_options(kind)).run(created=created, crashes=crashes).found().keys() >= good


@pytest.mark.parametrize("kind", ["tumbling", "session", "join"])
def test_an_ignored_time_does_not_let_the_clock_close_more_windows_during_a_pause(kind):
    body = with_options(kind) | ({"join": {"type": "left"}} if kind == "join" else {})
    name = "upload that stalls, with a wrong clock"
    with_wrong_clock = Leader(Scenario(name, kind, seed=0), body).run()
    without = Leader(Scenario(name, kind, seed=0, only_good=True), body).run()
    assert with_wrong_clock.missing() == without.missing()


@pytest.mark.parametrize("kind", ["tumbling", "session"])
def test_an_ignored_time_gets_its_row_when_that_time_has_come(kind):
    scenario = Scenario("2 s fast", kind, seed=0)
    leader = Leader(scenario, with_options(kind)).run()
    assert {number for number, _ in leader.found()} == set(range(len(scenario.readings)))


@pytest.mark.parametrize("kind", ["tumbling", "join"])
def test_a_future_time_is_still_blamed_after_a_restart(kind):
    scenario = Scenario("year fast once, 1 partition", kind, seed=0)
    leader = Leader(scenario, definition(kind)).run(crashes=random.Random(0))
    warning, note = leader.status()
    assert "a record in partition 0 of readings, read before the last restart" in warning
    assert '"max_ahead_ms":60000' in warning
    assert "since the query last started" in note
