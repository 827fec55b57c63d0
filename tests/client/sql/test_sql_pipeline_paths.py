"""A pipeline checks the types of the paths that its statement names, and of no others."""

import pytest

from ayder.client import Invalid
from tests.client.pipes import Pipe

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_duckdb_thread")]


def envelope(number, unread):
    row = {"id": number, "Name": "n", "address": {"city": "Oslo", "zip": unread}, "load": unread}
    return {"after": row, "before": {"id": unread, "load": 0}, "items": [{"price": number, "note": unread}], "id": unread}


@pytest.fixture
def pipe(ayder):
    return Pipe(ayder)


def run_on_changing_types(pipe, query):
    """Run the pipeline on one record, and then on others whose unread fields have other types."""
    pipe.send(envelope(1, unread=0))
    pipe.run(query)
    others = [0.25, "text", {"a": [1]}, 10**40, {f"k{n}": n for n in range(300)}]
    pipe.send(*(envelope(2, unread) for unread in others))
    pipe.run(query)
    return [row["v"] for row in pipe.output()]


@pytest.mark.parametrize(
    "query",
    [
        "select after.id as v from SRC",
        "select s.AFTER.ID as v, after.name, after.address.city from SRC s where before.load = 0",
        "select after['id'] as v, (after).address['city'] as c from SRC",
        "select (after->>'id')::int as v, struct_extract(after, 'name') as n from SRC",
        "select after.id.abs() as v from SRC",
        "select items[1].price as v from SRC",
        "with rows as (select after.id as n from SRC) select rows.n as v from rows",
        "select after.id as v, n from SRC, unnest([1]) numbers(n)",
    ],
)
def test_a_field_that_is_not_named_may_change_its_type(pipe, query):
    assert run_on_changing_types(pipe, query) == [1, 2, 2, 2, 2, 2]


@pytest.mark.parametrize(
    "query",
    [
        "select after.load as v from SRC",
        "select after as v from SRC",
        "select after.id as v, after.address from SRC",
        "select after.id as v from SRC where after.address.zip >= 0",
        "select after.id as v, after.* from SRC",
        "select after.id as v from (select * from SRC)",
        "select after.id as v, s from SRC s",
        "select unnest(items).price as v from SRC",
    ],
)
def test_a_named_object_includes_everything_under_it(pipe, query):
    with pytest.raises(Invalid, match=r"offset 1 .* is not BIGINT"):
        run_on_changing_types(pipe, query)


def test_the_star_of_an_object_names_no_other_field(pipe):
    for lsn in (1, "two"):
        pipe.send({"after": {"id": 1, "tags": {"a": 1}}, "source": {"lsn": lsn}, "ts": lsn})
        pipe.run("select after.* from SRC")
    assert pipe.output() == [{"id": 1, "tags": {"a": 1}}] * 2


def test_the_value_column_still_has_every_field(pipe):
    pipe.send({"a": {"b": 1, "c": 2}})
    pipe.run("select a.b, _value ->> '$.a.c' as c from SRC")
    assert pipe.output() == [{"b": 1, "c": "2"}]


def test_a_misspelt_field_is_still_an_error(pipe):
    pipe.send({"after": {"name": "Ann"}})
    with pytest.raises(Invalid, match="nmae"):
        pipe.run("select after.nmae from SRC")


def test_a_field_that_a_later_statement_names_takes_its_type_from_the_sample(pipe):
    pipe.send({"fields": {"used": 1, "load": 0}})
    pipe.run("select fields.used from SRC")
    pipe.send({"fields": {"used": 2, "load": 0}}, {"fields": {"used": 3, "load": 0.25}})
    pipe.run("select fields.used, fields.load from SRC")
    assert pipe.output() == [{"used": 1}, {"used": 2, "load": 0}, {"used": 3, "load": 0.25}]
