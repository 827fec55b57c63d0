"""A fleet of devices with wrong clocks and irregular uploads, and a simulated leader that runs a continuous query over it.

Twelve devices report twice a second. Windows are 2 s long. A *good* reading has the time at which it was really measured.
Times in a scenario are relative to ``START_MS``.
"""

import json
import random
from collections import Counter
from itertools import groupby
from typing import NamedTuple

from ayder.streams.continuous.join import ContinuousJoin
from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import lateness_of, read_stream
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.continuous.stream_warnings import stream_warnings
from ayder.streams.continuous.time_warnings import why_windows_stay_open
from ayder.streams.continuous.watermark import PartitionRead
from ayder.streams.machine import Batch
from tests.streams.operator_world import CODEC

START_MS = 1_800_000_000_100
HOUR = 3_600_000
YEAR = 365 * 24 * HOUR
DEVICES = 12
ODD_DEVICE = 7
TICK = 500
RUN = 16_000
DRAIN = 8000
SIZE = 2000
ROUND = 250


class Reading(NamedTuple):
    sent: int
    device: int
    at: int
    is_good: bool = True


def fleet(chance, error=lambda at: 0, sent=lambda device, tick: tick):
    """Yield the readings. ``error`` is that of the odd device's clock, and ``sent`` says when a reading is sent, if at all."""
    for tick in range(0, RUN, TICK):
        for device in range(DEVICES):
            at = tick - chance.randrange(100)
            wrong_by = error(tick) if device == ODD_DEVICE else 0
            if (when := sent(device, tick)) is not None:
                yield Reading(when, device, at + wrong_by, is_good=not wrong_by)


def year_fast_once(tick):
    return YEAR if tick == 4000 else 0


def night(device, tick):
    return None if 4000 < tick < 10_000 else tick


def uploads(device, tick):
    return min(tick - tick % 7000 + 7000 - TICK, RUN)


def burst(first):
    return [Reading(0, device, first + step) for step in range(0, 60_000, 2 * TICK) for device in range(DEVICES)]


def old_upload(devices, first):
    return [Reading(8000, device, first + step) for step in range(0, 20_000, TICK) for device in devices]


def yesterday(chance, wrong_by, sent=lambda device, tick: tick - tick % 1000, odd_device=ODD_DEVICE, wrong_at=1000):
    """Yield a day-old recording that is uploaded in parts, in which one part of the odd device has wrong times."""
    for reading in fleet(chance, sent=sent):
        is_wrong = reading.device == odd_device and reading.sent == wrong_at
        yield Reading(reading.sent, reading.device, reading.at - 24 * HOUR + wrong_by * is_wrong, not is_wrong)


def stalling(device, tick):
    return 1000 if tick < 4000 else 15_000


def at_1970(chance, since):
    """Yield a fleet whose odd device restarts its clock, and goes on reporting after the others have stopped."""
    yield from fleet(chance, lambda tick: -START_MS * (tick >= since))
    yield from (Reading(tick, ODD_DEVICE, tick - START_MS, is_good=False) for tick in range(RUN, 4 * RUN, TICK))


def any_clocks(chance):
    """Yield bursts and pauses of a few devices, whose every time may be wrong in any way."""
    errors = [
        -7000,
        700,
        *chance.sample([0, -800, -3000, -HOUR, 1, 30_000, 23 * HOUR, 25 * HOUR, -START_MS], chance.randint(0, 4)),
    ]
    sent = 0
    while sent < 4 * RUN:
        for error in chance.choices(errors, k=chance.randint(1, 4)):
            yield Reading(sent, chance.randrange(DEVICES), sent + error, is_good=not error)
        sent += chance.choice([1, 250, 1000, 4999, 5000])


SCENARIOS = {
    "healthy": (4, fleet),
    "quiet night": (4, lambda c: fleet(c, sent=night)),
    "year fast once, 1 partition": (1, lambda c: fleet(c, year_fast_once)),
    "year fast once, 4 partitions": (4, lambda c: fleet(c, year_fast_once)),
    "year fast once, then a quiet night": (4, lambda c: fleet(c, year_fast_once, night)),
    "an hour fast": (1, lambda c: fleet(c, lambda tick: HOUR)),
    "10 s fast": (1, lambda c: fleet(c, lambda tick: 10_000)),
    "2 s fast": (1, lambda c: fleet(c, lambda tick: 2000)),
    "10 s fast, alone in a partition": (2, lambda c: fleet(c, lambda tick: 10_000)),
    "a minute slow": (1, lambda c: fleet(c, lambda tick: -60_000)),
    "seconds for ms": (1, lambda c: fleet(c, lambda tick: START_MS // 1000 - START_MS - tick)),
    "1970, alone in a partition": (2, lambda c: at_1970(c, since=0)),
    "back to 1970, alone in a partition": (2, lambda c: at_1970(c, since=4000)),
    "gateway uploads every 7 s": (1, lambda c: fleet(c, sent=uploads)),
    "gateway beside live devices": (1, lambda c: fleet(c, sent=lambda d, tick: uploads(d, tick) if d < 4 else tick)),
    "one device 2 s delayed": (1, lambda c: fleet(c, sent=lambda d, tick: tick + 2000 * (d == ODD_DEVICE))),
    "offline for an hour": (
        4,
        lambda c: [*fleet(c, sent=lambda d, tick: None if d == ODD_DEVICE and tick < 8000 else tick), *old_upload([7], -HOUR)],
    ),
    "backfill beside live data": (4, lambda c: [*fleet(c), *old_upload(range(4), -24 * HOUR)]),
    "replay, all in the past": (4, lambda c: burst(-YEAR)),
    "year fast inside an older upload": (1, lambda c: yesterday(c, YEAR)),
    "10 s ahead inside an older upload": (1, lambda c: yesterday(c, 24 * HOUR + 10_000)),
    "10 s ahead at the start of an older upload": (1, lambda c: yesterday(c, 24 * HOUR + 10_000, odd_device=0, wrong_at=0)),
    "upload that stalls, with a wrong clock": (1, lambda c: yesterday(c, 24 * HOUR + 5000, stalling)),
    "test, all in the future": (4, lambda c: burst(YEAR)),
    "test, a minute from now on": (1, lambda c: burst(0)),
    "test, flushed by a future time": (1, lambda c: [*(r for r in fleet(c) if r.sent < 3000), Reading(3000, 0, HOUR, False)]),
}
"""The number of partitions, and a function from a random generator to the readings."""
RANDOM_SCENARIOS = {"any clocks, 1 partition": (1, any_clocks), "any clocks, 2 partitions": (2, any_clocks)}

WINDOWS = {
    "tumbling": {"type": "tumbling", "size_ms": SIZE},
    "hopping": {"type": "hopping", "size_ms": SIZE, "slide_ms": SIZE // 2},
    "session": {"type": "session", "gap_ms": 1500},
    "running": {"type": "tumbling", "size_ms": SIZE},
}
KINDS = [*WINDOWS, "join"]


def definition(kind, *, is_strict=False):
    """Return a query whose rows say which readings they have. The join matches each reading with its copy in a second topic.

    It has the default settings, unless it ``is_strict``: it then has an idle timeout of 2 s and a lateness of 1 s.
    """
    lateness = {"allowed_lateness_ms": 1000} if is_strict else {}
    common = {"into": {"topic": "out"} | ({"changes": True} if kind == "running" else {})}
    if is_strict:
        common["idle_ms"] = 2000
    if kind == "join":
        return common | {
            "left": {"topic": "readings"},
            "right": {"topic": "receipts"},
            "on": {"left_key": "id", "right_key": "id"},
            "window": {"size_ms": 1000, "left_time_field": "at", "right_time_field": "at"} | lateness,
            "emit": {"left_fields": ["id"]},
        }
    return common | {
        "source": {"topic": "readings"},
        "window": WINDOWS[kind] | {"time_field": "at"} | lateness,
        "aggregate": {"group_by": ["device"], "measures": [{"op": "list", "field": "id", "as": "ids"}]},
    }


class Stored(NamedTuple):
    """A record in the log."""

    written_ms: int
    source: int
    partition: int
    offset: int
    fields: dict


def event_ms(number):
    """Return the time that a number without a unit stands for."""
    return number * 1000 if len(str(number)) == 10 and number > 0 else number


class Scenario:
    def __init__(self, name, kind, seed, *, only_good=False):
        self.kind = kind
        self.partitions, generate = (SCENARIOS | RANDOM_SCENARIOS)[name]
        self.readings = list(generate(random.Random(seed)))
        places = []
        for number, reading in enumerate(self.readings):
            partition = int(reading.device == ODD_DEVICE) if "alone" in name else reading.device % self.partitions
            if reading.is_good or not only_good:
                places += [(START_MS + reading.sent, source, partition, number) for source in range(1 + (kind == "join"))]

        self.log = []
        offsets = Counter()
        for written_ms, source, partition, number in sorted(places):
            reading = self.readings[number]
            fields = {"id": number, "device": reading.device, "at": START_MS + reading.at}
            self.log.append(Stored(written_ms, source, partition, offsets[source, partition], fields))
            offsets[source, partition] += 1
        self.inputs = [(source, number) for source in range(1 + (kind == "join")) for number in range(self.partitions)]
        self.last_sent = max(reading.sent for reading in self.readings)

    def places_of(self, number):
        """Return where a complete result has a reading: its number, with the end of each window unless that depends on others."""
        if self.kind in ("session", "join"):
            return {(number, None)}
        slide = WINDOWS[self.kind].get("slide_ms", SIZE)
        at = event_ms(START_MS + self.readings[number].at)
        return {(number, end) for end in range(at - at % slide + slide, at + SIZE + 1, slide)}

    def expected(self):
        return {place for number, reading in enumerate(self.readings) if reading.is_good for place in self.places_of(number)}


class Leader:
    """Runs a query in rounds, as its task does, and keeps what the steps have committed."""

    def __init__(self, scenario, body):
        self.scenario = scenario
        self.spec = read_stream(body)
        self.inputs = scenario.inputs
        self.log = scenario.log
        self.position = 0
        self.rows = []
        self.late = []
        self.state = {}
        self.metadata = b""
        self.restart()

    def restart(self):
        """Continue from the committed state, as a new leader does."""
        is_join = self.scenario.kind == "join"
        self.operator = ContinuousJoin(self.spec, CODEC, CODEC) if is_join else build_query(self.spec, CODEC)
        for number, stored in sorted(self.state.items()):
            self.operator.load(number, stored)
        if self.metadata:
            self.operator.resume(unpack(self.metadata))

    def run(self, *, created=0, until=None, chance=None):
        """Run from the time ``created`` until the time ``until``, by default until all rows are due.

        ``chance`` is a random generator that chooses the sizes of rounds and batches, and changes the leader now and then.
        """
        until = until or max(created, RUN) + DRAIN + self.spec.idle_ms + lateness_of(self.spec)
        now = created
        while now <= until:
            if self._round(START_MS + now, chance if now <= max(created, min(self.scenario.last_sent, until - DRAIN)) else None):
                now += ROUND
        return self

    def _round(self, now_ms, chance):
        """Return whether the query has caught up."""
        operator = self.operator
        operator.stopped_by = None
        operator.watermark.track(self.inputs)
        due = [record for record in self.log[self.position :] if record.written_ms <= now_ms]
        wanted = due if chance is None else due[: chance.choice([1, 3, 20, 200])]
        consumed = 0
        while consumed < len(wanted) and not operator.stopped_by:
            end = None if chance is None else consumed + chance.randint(1, 9)
            (source, partition), group = next(groupby(wanted[consumed:end], key=lambda record: (record.source, record.partition)))
            consumed += operator.feed(_batch(source, partition, list(group)))

        read = {(record.source, record.partition) for record in due[:consumed]}
        unread = {(record.source, record.partition) for record in due[consumed:]}
        operator.advance_clock(now_ms, [PartitionRead(*key, key in read, at_end=key not in unread) for key in self.inputs])
        if consumed or operator.has_effects:
            effects = operator.take()
            is_lost = chance is not None and chance.random() < 0.1
            if not is_lost:
                self._commit(effects, consumed)
            if is_lost or (chance is not None and chance.random() < 0.2):
                self.restart()
                return False
        return not unread and not operator.has_effects

    def _commit(self, effects, consumed):
        self.position += consumed
        self.metadata = pack(self.operator.step_metadata())
        self.rows += [json.loads(row.value) for row in effects.rows]
        self.late += effects.late
        self.state = {number: stored for number, stored in (self.state | effects.state).items() if stored is not None}

    def status(self):
        return [*stream_warnings(self.spec, self.operator), *filter(None, [why_windows_stay_open(self.spec, self.operator)])]

    def found(self):
        """Return where the rows have each reading, as often as they have it."""
        kind = self.scenario.kind
        if kind == "join":
            return Counter((row["left"]["id"], None) for row in self.rows)
        rows = self.rows
        if kind == "running":  # a later row replaces an earlier one
            rows = {(row["key"], row["window"]["end_ms"]): row for row in rows}.values()
        return Counter((number, None if kind == "session" else row["window"]["end_ms"]) for row in rows for number in row["ids"])

    def missing(self):
        return self.scenario.expected() - self.found().keys()

    def in_late_topic(self):
        """Return the places that the late topic says are missing."""
        places = set()
        for copy in self.late:
            number = json.loads(copy.record.value)["id"]
            places |= {(number, end) for _, end in self.scenario.places_of(number) if end is None or end <= copy.watermark_ms}
        return places


def _batch(source, partition, records):
    values = [json.dumps(record.fields).encode() for record in records]
    times = [record.written_ms for record in records]
    keys = [b"%d" % record.fields["device"] for record in records]
    return Batch(source, partition, records[0].offset, values, times, keys=keys, arrivals=times, written=times)
