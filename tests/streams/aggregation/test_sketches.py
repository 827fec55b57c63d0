"""The approximate measures stay within their stated error, and merge and reload without changing their result."""

from __future__ import annotations

import hashlib
import math
import random
from decimal import Decimal

import pytest

from ayder.streams.aggregation.aggregates import accumulator
from ayder.streams.aggregation.sketches import _REGISTERS, MAX_EXACT_VALUES
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.spec import Measure
from tests.streams.stream_requests import produce, put, table, until_read
from tests.support.in_process import running

DISTINCT_STANDARD_ERROR = 1.04 / math.sqrt(_REGISTERS)
PERCENTILE_ERROR = 0.01


def measured(op, values):
    found = accumulator(Measure(op, "v"))
    for value in values:
        found.add(value, 0, 0)
    return found


@pytest.mark.slow
def test_the_distinct_count_has_the_stated_standard_error():
    errors = []
    for run in range(6):
        sketch, added = measured("approx_distinct", ()), 0
        for count in (150, 1000, 5000, 10_000, 30_000):
            for number in range(added, count):
                sketch.add(f"{run}-{number}" if run else number, 0, 0)
            errors.append(sketch.result() / count - 1)
            added = count
    assert max(map(abs, errors)) < 3 * DISTINCT_STANDARD_ERROR
    assert math.sqrt(sum(error**2 for error in errors) / len(errors)) < DISTINCT_STANDARD_ERROR < 0.0165
    assert len(pack(sketch.dump())) < 4200


def test_few_values_are_counted_exactly_and_as_distinct_counts_them():
    values = [1, Decimal("1.0"), 1.0, "1", True, False, 0, Decimal("-0.00"), 100, Decimal("1E+2"), -1, None, [1], math.nan]
    assert measured("approx_distinct", values).result() == measured("distinct", values).result() == 7
    assert measured("approx_distinct", range(MAX_EXACT_VALUES)).result() == MAX_EXACT_VALUES
    equal = [Decimal(f"{number}.00") for number in range(-500, 500)]
    assert measured("approx_distinct", equal).dump() == measured("approx_distinct", range(-500, 500)).dump()


@pytest.mark.sampled
@pytest.mark.parametrize("percent", [50, 95, 99])
def test_percentiles_are_within_the_stated_error(percent):
    chance = random.Random(percent)
    samples = [
        [chance.randrange(-1000, 1000) for _ in range(2000)],
        [Decimal(chance.lognormvariate(0, 8)) for _ in range(2000)],
        *([Decimal(chance.uniform(-10, 10)).scaleb(chance.randrange(-400, 400))] for _ in range(500)),
        *([value] for value in (0, 1, 999, 1000, "7", 10**400)),
    ]
    for values in samples:
        exact, estimate = (Decimal(measured(f"{kind}p{percent}", values).result()) for kind in ("", "approx_"))
        assert abs(estimate - exact) <= abs(exact) * Decimal(PERCENTILE_ERROR)
    assert measured(f"approx_p{percent}", ["text", None, True, math.inf]).result() is None


@pytest.mark.parametrize("op", ["approx_distinct", "approx_p95"])
@pytest.mark.parametrize(("first", "second"), [(0, 0), (30, 40), (70, 70), (20, 900), (900, 20), (900, 900)])
def test_merged_and_reloaded_sketches_equal_a_single_sketch(op, first, second):
    values = list(range(first)), list(range(first // 2, first // 2 + second))
    merged = measured(op, ())
    merged.load(unpack(pack(measured(op, values[0]).dump())))
    merged.merge(measured(op, values[1]))
    assert merged.result() == measured(op, values[1] + values[0]).result()


def test_the_stored_form_of_sketches_does_not_change():
    values = [*range(200), "é", True, Decimal("-1.50")]
    assert hashlib.sha256(measured("approx_distinct", values).dump()).hexdigest()[:16] == "7c2d0d46c0ae8197"
    assert measured("approx_p50", [0, 1, 1, Decimal("-2.5")]).dump().hex() == "830001ce1000000002d2efffffcd01"


async def test_one_off_and_continuous_queries_give_the_same_estimates():
    measures = [{"op": "approx_distinct", "field": "n", "as": "d"}, {"op": "approx_p95", "field": "n", "as": "p"}]
    body = {"source": {"topic": "t", "limit": 1000}, "aggregate": {"measures": measures}}
    async with running() as client:
        await produce(client, "t", *({"n": number} for number in range(1, 1001)))
        (row,) = (await client.post("/broker/query", body))["aggregates"]
        assert (row["d"], row["p"]) == (pytest.approx(1000, rel=0.05), pytest.approx(950, rel=0.01))
        await put(client, "s", body | {"into": {"kv": "n"}})
        await until_read(client, "s")
        assert await table(client, "n") == {"all": row}
