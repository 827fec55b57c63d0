"""Cron occurrences around clock changes, compared with a model that looks at the local clock once a minute."""

import zoneinfo
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile

import pytest

from ayder.schedules.timing import Cron

MINUTE, HOUR, DAY = 60, 3600, 86_400
ALL = range(60)
EXPRESSIONS = {  # each with its minutes, hours and ISO weekdays
    "*/15 * * * *": (ALL[::15], ALL, ALL),
    "*/15 3 * * *": (ALL[::15], [3], ALL),
    "*/20 0-2,23 * * *": (ALL[::20], [0, 1, 2, 23], ALL),
    "0 */6 * * *": ([0], ALL[::6], ALL),
    "0 */4 * * sun": ([0], ALL[::4], [7]),
    "50 * * * sat-sun": ([50], ALL, [6, 7]),
    "@midnight": ([0], [0], ALL),
    "30 2 * * *": ([30], [2], ALL),
    "0 0,15,45 0-3,22,23 * * *": ([0, 15, 45], [0, 1, 2, 3, 22, 23], ALL),
}
UNUSUAL = [
    ("Pacific/Chatham", 2027), ("Australia/Lord_Howe", 2027), ("America/Santiago", 2027), ("Antarctica/Troll", 2027),
    ("Europe/Dublin", 2027), ("Pacific/Apia", 2011),
]  # fmt: skip


def offset_at(zone, moment):
    return datetime.fromtimestamp(moment, zone).utcoffset()


def clock_changes(zone, year):
    """Return the first full hour after each change, with the UTC offsets before and after it."""
    start = int(datetime(year, 1, 1, tzinfo=UTC).timestamp())
    days = [day for day in range(start, start + 365 * DAY, DAY) if offset_at(zone, day) != offset_at(zone, day + DAY)]
    hours = [next(at for at in range(day, day + DAY + 1, HOUR) if offset_at(zone, at) != offset_at(zone, day)) for day in days]
    return tuple((at, offset_at(zone, at - HOUR), offset_at(zone, at)) for at in hours)


def model(expression, clock):
    """Yield the occurrences by the guide's table. ``clock`` maps each minute to the local time."""
    minutes, hours, weekdays = EXPRESSIONS[expression]

    def matches(local):
        return local.minute in minutes and local.hour in hours and local.isoweekday() in weekdays

    is_fixed = "*" not in "".join(expression.split()[-5:-3])
    latest = next(iter(clock.values())) - timedelta(minutes=1)
    for moment, local in clock.items():
        newly_reached = [latest + timedelta(minutes=n + 1) for n in range((local - latest) // timedelta(minutes=1))]
        latest = max(latest, local)
        if any(map(matches, newly_reached)) if is_fixed else matches(local):
            yield moment * 1000


def compare(name, year):
    zone = zoneinfo.ZoneInfo(name)
    for change, _, _ in clock_changes(zone, year):
        moments = range(change - 8 * HOUR, change + 12 * HOUR, MINUTE)
        clock = {moment: datetime.fromtimestamp(moment, zone).replace(tzinfo=None) for moment in moments}
        for expression in EXPRESSIONS:
            expected, end_ms = list(model(expression, clock)), moments.stop * 1000
            found = takewhile(end_ms.__gt__, Cron(expression, name).after(moments.start * 1000 - 1))
            assert list(islice(found, 1000)) == expected, (name, expression, change)
            for start_ms in range((change - 3 * HOUR) * 1000, (change + 2 * HOUR) * 1000, 25 * MINUTE * 1000):
                following = min([time_ms for time_ms in expected if time_ms > start_ms], default=end_ms)
                assert min(end_ms, next(Cron(expression, name).after(start_ms))) == following, (name, expression, start_ms)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "year"), UNUSUAL)
def test_unusual_clock_changes(name, year):
    compare(name, year)


@pytest.mark.slow
def test_every_clock_change_of_a_year_in_every_zone_with_distinct_rules():
    distinct = {clock_changes(zoneinfo.ZoneInfo(name), 2027): name for name in sorted(zoneinfo.available_timezones())}
    assert len(distinct) > 15
    for name in set(distinct.values()) - {"localtime"}:
        compare(name, 2027)


@pytest.mark.parametrize(
    ("expression", "now_ms"),
    [("* * 2 * 3 0L", 1_800_000_000_000), ("0 0 */31 * mon#3", 1_800_000_000_000), ("@yearly", 253_402_000_000_000)],
    ids=["always skipped", "no such date", "year 9999"],
)
def test_a_search_without_a_result_ends(expression, now_ms):
    with pytest.raises(ValueError, match=r"matches no time|range"):
        next(Cron(expression, "Europe/Berlin").after(now_ms))


@pytest.mark.parametrize(
    ("named", "numbered"),
    [
        ("0 9 * * FRI-SUN", "0 9 * * 5-7"), ("0 9 * * tue,6-sun", "0 9 * * 2,6,0"), ("0 9 * * mon-sun/2", "0 9 * * 1,3,5,7"),
        ("0 9 * * sun-sun", "0 9 * * 0"), ("@annually", "0 0 1 1 *"),
    ],
)  # fmt: skip
def test_names_mean_the_same_as_numbers(named, numbered):
    assert list(islice(Cron(named, None).after(0), 9)) == list(islice(Cron(numbered, None).after(0), 9))


def test_a_day_must_match_either_field_unless_one_starts_with_a_star():
    def days(expression):
        return [time_ms // (1000 * DAY) + 1 for time_ms in islice(Cron(expression, None).after(0), 3)]  # 1970 began on a Thursday

    assert (days("0 9 3 * fri"), days("0 9 */2 * fri")) == ([2, 3, 9], [9, 23, 44])
