"""A declared path works through objects and arrays, even if the first records do not show which of them a field holds."""

import pytest

from ayder.client import Invalid
from tests.client.pipes import Pipe

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_duckdb_thread")]

ITEM = {"price": 2.5}
OPTIONS = {"types": {"items.price": "DOUBLE"}}


@pytest.mark.sampled
@pytest.mark.parametrize("arrival", ["in the sample", "while it runs", "after a restart"])
@pytest.mark.parametrize("later", [ITEM, [ITEM], [[ITEM]]], ids=str)
@pytest.mark.parametrize("first", [[], None, [None], [[]], ITEM], ids=str)
def test_every_record_passes(ayder, first, later, arrival):
    pipe = Pipe(ayder)
    query = "select items from SRC"
    pipe.send({"items": first})
    if arrival == "while it runs":
        pipe.follow(query, lambda: pipe.send({"items": later}), **OPTIONS)
    else:
        if arrival == "after a restart":
            pipe.run(query, **OPTIONS)
        pipe.send({"items": later})
        pipe.run(query, **OPTIONS)
    assert pipe.output() == [{"items": first}, {"items": later}]


def test_a_nested_field_keeps_its_declared_type_in_another_shape(ayder):
    pipe = Pipe(ayder)
    records = [{"boxes": []}, {"boxes": [{"items": []}, {"items": [ITEM]}]}, {"boxes": {"items": {"price": "free"}}}]
    for record in records:
        pipe.send(record)
        pipe.run(types={"boxes.items.price": "DOUBLE"}, dead_letter=pipe.dead.name)
    assert pipe.output() == records[:2]
    assert len(list(pipe.dead.read())) == 1


@pytest.mark.parametrize("first", [[], None], ids=str)
@pytest.mark.parametrize(("price", "valid", "invalid"), [("items.price", ITEM, [ITEM]), ("items[1].price", [ITEM], ITEM)])
def test_a_statement_can_need_one_shape(ayder, first, price, valid, invalid):
    pipe = Pipe(ayder)
    for batch in ([first], [invalid, valid]):
        pipe.send(*({"items": items} for items in batch))
        pipe.run(f"select {price} as price from SRC where {price} > 0", dead_letter=pipe.dead.name, **OPTIONS)
    assert pipe.output() == [ITEM]


def test_a_statement_that_contradicts_the_sample_does_not_start(ayder):
    pipe = Pipe(ayder)
    pipe.send({"items": [ITEM]})
    with pytest.raises(Invalid, match=r"DOUBLE\)\[\]"):
        pipe.run("select items.price from SRC", dead_letter=pipe.dead.name, **OPTIONS)
