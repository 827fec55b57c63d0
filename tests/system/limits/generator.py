"""Generates requests at and around the documented limits, and predicts whether a node must accept them.

A *case* builds a request to one endpoint from a few parameters, each of which has a documented range. A *probe* is a case with a
value for every parameter. The limits are copied from the manual, not imported from the source, so that they test the source.
"""

from __future__ import annotations

import enum
import gzip
import itertools
import json
import random
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import attrs

KIB, MIB = 1 << 10, 1 << 20
CONTROL_BODY, KV_BODY, PRODUCE_BODY = 64 * KIB, MIB, 8 * MIB
NAME = 128
MAX_TOPICS = 200
"""``topics.max_topics`` of the nodes. The default of 10,000 would take minutes to reach."""
_MAX_COMBINATIONS = 24
INT64 = (1 << 63) - 1


class Expect(enum.Enum):
    ACCEPTED = "2xx"
    REFUSED = "4xx"
    ACCEPTED_OR_TOO_LARGE = "2xx or 413"


@attrs.frozen
class Range:
    """An integer parameter and its documented range. ``minimum`` is ``None`` if there is no lower limit to probe."""

    maximum: int
    usual: int = 1
    minimum: int | None = None
    clamped: bool = False
    """Whether the manual says that values outside the range are clamped instead of rejected."""

    def edges(self, *, thorough: bool) -> list[int]:
        upper = [self.maximum - 1, self.maximum, self.maximum + 1]
        lower = [] if self.minimum is None else [self.minimum - 1, self.minimum, self.minimum + 1]
        return upper + lower if thorough else upper[1:] + lower[:1]

    def draw(self, chance: random.Random) -> int:
        between = chance.randint(min(self.usual, self.maximum), self.maximum)
        return chance.choice([self.usual, between, self.maximum - 1, self.maximum])

    def allows(self, value: int) -> bool:
        return self.clamped or (value <= self.maximum and (self.minimum is None or value >= self.minimum))


class OneOf:
    """A parameter whose values are all valid. The first value is the default."""

    def __init__(self, *values: Any) -> None:
        self.values, self.usual = values, values[0]

    def edges(self, *, thorough: bool) -> list[Any]:
        return list(self.values[1:])

    def draw(self, chance: random.Random) -> Any:
        return chance.choice(self.values)

    def allows(self, value: Any) -> bool:
        return True


@attrs.frozen
class Request:
    """The request that a case builds. A body that is not ``bytes`` is sent as JSON."""

    target: str
    body: Any = b""
    headers: Mapping[str, str] = attrs.field(factory=dict)
    beyond: bool = False
    """Whether the parameters together exceed a limit, although each is within its range."""
    expands: bool = False
    """Whether the stored form may exceed the maximum log entry size, in which case the manual promises 413."""
    watch: tuple[str, ...] = ()
    """Further GET targets whose responses must not change if the request is refused."""
    verify: Callable[[Any], None] | None = None
    """A function that receives the JSON response to an accepted request and checks the request's effect."""


@attrs.frozen
class Case:
    route: str
    """The HTTP method and path template, as in the route table."""
    build: Callable[..., Request]
    parameters: Mapping[str, Range | OneOf]
    body_limit: int
    heavy: bool
    """Whether the case is too expensive for ``make test``."""

    @property
    def name(self) -> str:
        return self.build.__name__


CASES: list[Case] = []


def case(*routes: str, body_limit: int = CONTROL_BODY, heavy: bool = False, **parameters: Range | OneOf) -> Callable[[Any], Any]:
    """Register ``build(api, **parameters) -> Request`` for these routes. ``api.route`` tells it which one is probed."""

    def register(build: Callable[..., Request]) -> Callable[..., Request]:
        CASES.extend(Case(route, build, parameters, body_limit, heavy) for route in routes)
        return build

    return register


@attrs.frozen
class Probe:
    case: Case
    values: Mapping[str, Any]
    pad_to: int = 0
    """Size, in bytes, to which a JSON body is padded with spaces."""
    coding: str = ""

    def __str__(self) -> str:
        shown = {**self.values, "pad_to": self.pad_to or None, "coding": self.coding or None}
        return f"{self.case.route} {self.case.name}({', '.join(f'{k}={v!r}' for k, v in shown.items() if v is not None)})"

    def encode(self, request: Request) -> tuple[bytes, dict[str, str], Expect]:
        """Return the body and headers to send, and the response that the manual promises."""
        body, headers = request.body, dict(request.headers)
        if not isinstance(body, bytes):
            body = compact(body).ljust(self.pad_to)
        size = len(body)
        if self.coding and body and "X-Amz-Date" not in headers:  # an SQS signature covers the uncompressed body
            body = gzip.compress(body, 1, mtime=0) if self.coding == "gzip" else zlib.compress(body, 1)
            headers["Content-Encoding"] = self.coding
        in_range = all(self.case.parameters[name].allows(value) for name, value in self.values.items())
        if request.beyond or not in_range or max(size, len(body)) > self.case.body_limit:
            return body, headers, Expect.REFUSED
        return body, headers, Expect.ACCEPTED_OR_TOO_LARGE if request.expands else Expect.ACCEPTED


def compact(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


def edge_probes(case: Case, *, thorough: bool) -> Iterator[Probe]:
    """Yield probes with each parameter in turn at its boundaries, and then with all parameters at their maximum.

    If ``thorough``, also combine the maximums with every combination of the ``OneOf`` values, unless there are too many.
    """
    usual = {name: one.usual for name, one in case.parameters.items()}
    yield Probe(case, usual)
    for name, one in case.parameters.items():
        for value in one.edges(thorough=thorough):
            yield Probe(case, usual | {name: value})
    largest = {name: one.maximum for name, one in case.parameters.items() if isinstance(one, Range)}
    if len(largest) > 1:
        yield Probe(case, usual | largest)
    variants = {name: one.values for name, one in case.parameters.items() if isinstance(one, OneOf)}
    combinations = list(itertools.product(*variants.values()))
    if thorough and variants and len(case.parameters) > 1 and len(combinations) <= _MAX_COMBINATIONS:
        for values in combinations:
            yield Probe(case, largest | dict(zip(variants, values, strict=True)))


def body_probes(case: Case, *, thorough: bool) -> Iterator[Probe]:
    """Yield probes that pad a case's default JSON request to sizes around the body limit."""
    usual = {name: one.usual for name, one in case.parameters.items()}
    for size in Range(case.body_limit).edges(thorough=thorough):
        for coding in ("", "gzip", "deflate") if thorough else ("gzip" if size > case.body_limit else "",):
            yield Probe(case, usual, size, coding)


def random_probe(case: Case, chance: random.Random) -> Probe:
    """Return a probe that approaches several limits at once. One in four may have a parameter outside its range."""
    values = {name: one.draw(chance) for name, one in case.parameters.items()}
    if values and chance.random() < 0.25:
        name = chance.choice(list(values))
        values[name] = chance.choice([values[name], *case.parameters[name].edges(thorough=True)])
    pad_to = chance.choice([0, 0, 0, case.body_limit - 1, case.body_limit])
    return Probe(case, values, pad_to, chance.choice(["", "", "gzip", "deflate"]))
