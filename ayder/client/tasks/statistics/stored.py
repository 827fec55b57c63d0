"""The stored format of statistics, which ``docs/internals/task-formats.md`` describes. The console reads it too.

It has no arguments and no error messages, because erasure would not reach them. A new version needs a new prefix for its keys,
so that old and new workers can run together.
"""

from __future__ import annotations

import json
import math
import time
import zlib
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Self, TypeVar

if TYPE_CHECKING:
    from ayder.client.tasks.store import Store

VERSION_PREFIX = "v1/"
HOUR_PREFIX = VERSION_PREFIX + "hour/"
WORKER_PREFIX = VERSION_PREFIX + "worker/"
PERIODIC_PREFIX = VERSION_PREFIX + "periodic/"

HOUR_MS = 3_600_000
KEPT_HOURS = 25
"""The current hour, and the day before it."""
OUTCOMES = ("succeeded", "retried", "dead")
KEYS_PER_HOUR = 999
MAX_TASKS = 16
OTHER_TASKS = "(other)"
"""The name used for the tasks beyond the first ``MAX_TASKS`` of a key."""
UNKNOWN_TASKS = "(unknown)"
"""Replaces the names that a worker does not declare. Any sender can invent them, so they are not stored."""
BUCKETS_PER_DOUBLING = 4
LAST_BUCKET = 128
MALFORMED = (ValueError, TypeError, LookupError, AttributeError, RecursionError)
"""The exceptions that decoding a value can raise."""

_LAST_BUCKET_S = 2 ** (LAST_BUCKET / BUCKETS_PER_DOUBLING) / 1000

T = TypeVar("T")


def namespace_of(application: str) -> str:
    return f"{application}.statistics"


def hour_key(start_ms: int, task: str) -> str:
    """Return the key of a task's figures. It is a time in the hour's first second, which spreads the tasks over several keys."""
    offset_ms = 1 + zlib.crc32(task.encode(errors="surrogatepass")) % KEYS_PER_HOUR
    return f"{HOUR_PREFIX}{start_ms + offset_ms}"


def bucket_of(seconds: float) -> int:
    """Return the bucket of a histogram whose value is nearest to a time."""
    if not seconds > 0.001:  # a wrong clock can make a wait negative
        return 0
    if seconds > _LAST_BUCKET_S:
        return LAST_BUCKET
    return round(BUCKETS_PER_DOUBLING * math.log2(seconds * 1000))


def percentile_ms(histogram: Counter[int], percent: int) -> int | None:
    """Return a percentile by the nearest-rank method, or ``None`` if the histogram is empty."""
    rank = math.ceil(histogram.total() * percent / 100)
    for bucket in sorted(histogram):
        rank -= histogram[bucket]
        if rank <= 0:
            return round(math.exp2(bucket / BUCKETS_PER_DOUBLING))
    return None


@dataclass(slots=True)
class Figures:
    """The attempts of one task in some period."""

    queues: set[str] = field(default_factory=set)
    outcomes: Counter[str] = field(default_factory=Counter)
    duration: Counter[int] = field(default_factory=Counter)
    wait: Counter[int] = field(default_factory=Counter)
    last_success_ms: int = 0
    last_failure_ms: int = 0
    last_exception: str | None = None
    is_workflow: bool = False
    skipped: Counter[str] = field(default_factory=Counter)
    """The jobs that were ended without running, by cause."""
    postponed: Counter[str] = field(default_factory=Counter)
    """The deliveries that were released without running, by cause."""
    last_postponed_ms: int = 0

    def add(self, other: Figures) -> None:
        self.queues |= other.queues
        self.is_workflow |= other.is_workflow
        self.outcomes += other.outcomes
        self.duration += other.duration
        self.wait += other.wait
        self.skipped += other.skipped
        self.postponed += other.postponed
        self.last_postponed_ms = max(self.last_postponed_ms, other.last_postponed_ms)
        self.last_success_ms = max(self.last_success_ms, other.last_success_ms)
        if other.last_failure_ms >= self.last_failure_ms:
            self.last_failure_ms = other.last_failure_ms
            self.last_exception = other.last_exception

    def to_json(self) -> dict[str, Any]:
        optional = {"skipped": self.skipped, "postponed": self.postponed, "last_postponed_ms": self.last_postponed_ms}
        return {
            "queues": sorted(self.queues),
            "is_workflow": self.is_workflow,
            **{outcome: self.outcomes[outcome] for outcome in OUTCOMES},
            "duration": self.duration,
            "wait": self.wait,
            "last_success_ms": self.last_success_ms or None,
            "last_failure_ms": self.last_failure_ms or None,
            "last_exception": self.last_exception,
            **{name: value for name, value in optional.items() if value},
        }

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Self:
        return cls(
            set(_names(fields["queues"])),
            Counter({outcome: _number(fields[outcome]) for outcome in OUTCOMES}),
            _histogram(fields["duration"]),
            _histogram(fields["wait"]),
            _number(fields["last_success_ms"] or 0),
            _number(fields["last_failure_ms"] or 0),
            _checked(str, fields["last_exception"] or "") or None,
            _checked(bool, fields["is_workflow"]),
            _causes(fields.get("skipped", {})),
            _causes(fields.get("postponed", {})),
            _number(fields.get("last_postponed_ms", 0)),
        )


def add_figures(total: dict[str, Figures], more: Mapping[str, Figures], max_tasks: float = math.inf) -> None:
    for task, figures in more.items():
        fits = task in total or len(total) < max_tasks
        total.setdefault(task if fits else OTHER_TASKS, Figures()).add(figures)


def encode_hour(tasks: Mapping[str, Figures]) -> bytes:
    return json.dumps({"tasks": {task: figures.to_json() for task, figures in tasks.items()}}, separators=(",", ":")).encode()


def decode_hour(value: bytes) -> dict[str, Figures]:
    return {task: Figures.from_json(fields) for task, fields in json.loads(value)["tasks"].items()}


class LiveWorker(NamedTuple):
    queues: list[str]
    slots: int
    """The jobs that it can run at once in each queue."""
    tasks: list[str]
    started_ms: int

    @classmethod
    def decode(cls, value: bytes) -> Self:
        fields = json.loads(value)
        return cls(_names(fields["queues"]), _number(fields["slots"]), _names(fields["tasks"]), _number(fields["started_ms"]))


class LastPeriodicRun(NamedTuple):
    """How the last run of a periodic task ended."""

    outcome: str
    at_ms: int
    exception: str | None

    @classmethod
    def decode(cls, value: bytes) -> Self:
        fields = json.loads(value)
        return cls(_checked(str, fields["outcome"]), _number(fields["at_ms"]), _checked(str, fields["exception"] or "") or None)


@dataclass(slots=True)
class Statistics:
    """All that is stored for an application."""

    tasks: dict[str, Figures] = field(default_factory=dict)
    workers: dict[str, LiveWorker] = field(default_factory=dict)
    last_runs: dict[str, LastPeriodicRun] = field(default_factory=dict)


def read_statistics(store: Store, prefix: str = VERSION_PREFIX, *, clock: Callable[[], float] = time.time) -> Statistics:
    """Add up the hours of the last day, and skip malformed values. Raises ``Forbidden`` without the KV scope."""
    statistics = Statistics()
    too_old_ms = clock() * 1000 - KEPT_HOURS * HOUR_MS  # keys expire late after a restore, or if the node's machine was off
    for entry in store.client.kv(namespace_of(store.name)).items(prefix):
        with suppress(*MALFORMED):
            if entry.key.startswith(HOUR_PREFIX):
                time_ms = int(entry.key.removeprefix(HOUR_PREFIX))
                if time_ms - time_ms % HOUR_MS > too_old_ms:
                    add_figures(statistics.tasks, decode_hour(entry.value))
            elif entry.key.startswith(WORKER_PREFIX):
                statistics.workers[entry.key.removeprefix(WORKER_PREFIX)] = LiveWorker.decode(entry.value)
            elif entry.key.startswith(PERIODIC_PREFIX):
                statistics.last_runs[entry.key.removeprefix(PERIODIC_PREFIX)] = LastPeriodicRun.decode(entry.value)
    return statistics


def _checked(kind: type[T], value: object) -> T:
    if not isinstance(value, kind):
        raise TypeError(f"expected {kind.__name__}, not {type(value).__name__}")
    return value


def _number(value: object, maximum: int = 2**53) -> int:
    number = _checked(int, value)
    if not 0 <= number <= maximum:
        raise ValueError(f"expected a number from 0 to {maximum}")
    return number


def _names(value: object) -> list[str]:
    return [_checked(str, name) for name in _checked(list, value)]


def _histogram(counts: Mapping[str, object]) -> Counter[int]:
    return Counter({_number(int(bucket), LAST_BUCKET): _number(count) for bucket, count in counts.items()})


def _causes(counts: Mapping[str, object]) -> Counter[str]:
    return Counter({cause: _number(count) for cause, count in counts.items()})
