"""Readers return erased records unless they have ``skip_erased``, and ``json()`` says so."""

import json
import uuid
from dataclasses import dataclass
from functools import partial

import pydantic
import pytest

from ayder.client import Client, Message, Record


@pytest.fixture(scope="module")
def name(ayder_node):
    """A topic with the values 0 to 5, of which only 2 and 4 are not erased."""
    name = uuid.uuid4().hex
    with Client(ayder_node.url) as client:
        client.topic(name).send_batch([Message(number, key) for number, key in enumerate("xxaxbx")], partition=0)
        client.erase("x", name)
    return name


@pytest.mark.parametrize("suffix", ["", "*"])
@pytest.mark.parametrize("has_group", [False, True])
def test_erased_records_are_left_out_and_do_not_count_towards_the_limit(ayder, name, suffix, has_group):
    read = partial(ayder.group("g").read, name + suffix) if has_group else ayder.topic(name + suffix).read

    def values(**options):
        return [record.json() for record in read(skip_erased=True, **options)]

    assert [record.offset for record in read() if record.is_erased] == [0, 1, 3, 5]
    assert values() == [2, 4]
    assert values(limit=1) == [2]
    assert values(limit=2, follow=True) == [2, 4]
    assert values(start=-3) == [4]


@dataclass
class Order:
    item: str


class Model(pydantic.BaseModel):
    item: str


@pytest.mark.parametrize(("into", "kind"), [(None, json.JSONDecodeError), (Order, ValueError), (Model, pydantic.ValidationError)])
def test_the_error_keeps_its_type_and_names_the_option(into, kind):
    with pytest.raises(kind, match=r"was erased.*skip_erased") as erased:
        Record("t", 0, 7, 0, b"", b"", {"ayder-erased": ""}).json(into)
    with pytest.raises(kind) as empty:
        Record("t", 0, 7, 0, b"", b"").json(into)
    assert erased.type is empty.type
    assert "erased" not in str(empty.value)


@pytest.mark.parametrize("method", ["consume", "consume_batches"])
@pytest.mark.parametrize("options", [{"follow": False}, {"idle_timeout": 0.01}])
def test_a_consumer_commits_past_the_records_that_it_skips(ayder, name, method, options):
    values = []
    group = ayder.group(uuid.uuid4().hex)

    def handle(argument):
        values.extend(record.json() for record in (argument if isinstance(argument, list) else [argument]))

    getattr(group, method)(name, handle, **options)
    assert (values, group.info()["lag"]) == ([2, 4], 0)


def test_a_skipped_record_is_not_committed_before_the_handled_ones_or_beyond_the_limit(ayder, name):
    def fail(_record):
        raise EOFError

    group = ayder.group(uuid.uuid4().hex)
    with pytest.raises(EOFError):
        group.consume(name, fail, skip_erased=True, follow=False)
    assert [record.offset for record in group.read(name, skip_erased=True)] == [2, 4]

    group.consume(name, lambda _record: None, skip_erased=True, limit=1)
    assert [record.offset for record in group.read(name)] == [3, 4, 5]
