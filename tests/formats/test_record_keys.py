"""A key field is found wherever a query finds it."""

import json
import random
from functools import partial

import pytest

from ayder.formats.record_keys import key_from_field, key_reader
from ayder.schemas.decoding import Decode, JsonCodec
from ayder.streams.fields.expressions import getter

NAMES = ["a", "b", "0", "a.b", "b.0", "a.a.b"]


def random_value(chance, depth):
    kind = chance.choice(["object", "object", "array", "scalar"]) if depth else "scalar"
    if kind == "object":
        return {name: random_value(chance, depth - 1) for name in chance.sample(NAMES, 4)}
    if kind == "array":
        return [random_value(chance, depth - 1) for _ in range(chance.randrange(3))]
    return chance.choice([None, float("nan"), "\ud83d", chance.randrange(1000), f"k{chance.randrange(1000)}"])


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
def test_the_key_is_the_field_that_a_query_finds(seed):
    chance = random.Random(seed)
    found = 0
    for _ in range(30):
        stored = json.dumps({name: random_value(chance, 2) for name in chance.sample(NAMES, 4)}).encode()
        record = JsonCodec(Decode()).decode(stored)
        for _ in range(20):
            path = ".".join(chance.choices([*NAMES, "1", r"a\.b"], k=chance.randint(1, 3)))
            queried = getter(path)(record)
            if isinstance(queried, str | int):
                assert key_from_field(stored, path) == str(queried).encode(), (stored, path)
                found += 1
            else:
                with pytest.raises(ValueError, match="field"):
                    key_from_field(stored, path)
    assert found


@pytest.mark.parametrize(
    ("value", "path", "key"),
    [
        (b'{"a":{"b":1},"a.b":2}', "a.b", b"1"),
        (b'{"a":{"b":1},"a.b":2}', r"a\.b", b"2"),
        (b'{"a":{"b":1},"a.b":2,"c":NaN}', "a.b", b"1"),
        (b'{"a":[{"b":1.50e1}],"c":"\xe9"}', "a.0.b", b"1.50e1"),
        (b'\xef\xbb\xbf{"a":true}', "a", b"true"),
        (b'{"No.":1}', "No.", b"1"),
    ],
)
def test_examples(value, path, key):
    assert key_from_field(value, path) == key


@pytest.mark.parametrize("value", [b'{"0":[]}', b'{"0":[NaN]}', b'{"0":[[1]]}', b"[[1]]", b"NaN text", b"\xff\xfe"])
def test_a_record_without_a_usable_field_has_no_key(value):
    with pytest.raises(ValueError, match="field"):
        key_from_field(value, "0.0")


def key_or_error(read, value):
    try:
        return read(value)
    except ValueError as error:
        return str(error)


@pytest.mark.parametrize("path", ["a", "a.b", "a.0", "a.a.b", r"a\.b", "b.0.a", "é", '"'])
def test_a_reader_finds_the_same_keys_and_gives_the_same_errors(path):
    chance = random.Random(path)
    values = [json.dumps(random_value(chance, 3)).encode() for _ in range(60)]
    values += [b'{"a":1,"a":-0}', b'{"\\u0061":1.50e1}', b'{"a":""}', b'{"a":"\xe9"}', b'{"a":1} x', b'{"a":{"b":1},"a":2}', b""]
    values += ['{"é":"ü","\\"":true}'.encode(), b'\xef\xbb\xbf{"a":{"b":"\\n"}}']
    read = key_reader(path)
    for value in values:
        assert key_or_error(read, value) == key_or_error(partial(key_from_field, field=path), value), value
