"""A Protobuf version that would change stored values is not compatible."""

from itertools import permutations

import pytest

from tests.support.in_process import running


def body(text, **more):
    return {"type": "proto", "schema": f'syntax = "proto3"; message M {{ {text} }}', **more}


async def register(client, text, *, name="s", **more):
    return await client.call("PUT", f"/schemas/{name}", body(text, **more))


def enum(symbols, form="E e = 1;"):
    return f"enum E {{ NONE = 0; {symbols} }} {form}"


REFUSED = {
    "narrowed": ["int64 a = 1;", "int32 a = 1;"],
    "narrowed and renamed": ["int64 a = 1;", "int32 b = 1;"],
    "narrowed in a nested message": [f"message N {{ {kind} a = 1; }} repeated N n = 1;" for kind in ("int64", "int32")],
    "narrowed map key": ["map<int64, string> a = 1;", "map<int32, string> a = 1;"],
    "renumbered": ["string a = 1;", "string a = 2;"],
    "swapped": ["string a = 1; bytes b = 2;", "string a = 2; bytes b = 1;"],
    "number reused": ["int64 price = 2;", "", "int64 age = 2;"],
    "repeated number reused": ["repeated string tags = 2;", "", "repeated string names = 2;"],
    "number reused for another type": ["string note = 2;", "", "int64 age = 2;"],
    "narrowed while removed": ["int64 a = 1;", "", "int32 a = 1;"],
    "bytes to text": ["bytes a = 1;", "string a = 1;"],
    "into a oneof": ["int32 a = 1; int32 b = 2;", "oneof o { int32 a = 1; int32 b = 2; }"],
    "enum values swapped": [enum("A = 1; B = 2;"), enum("A = 2; B = 1;")],
    "repeated enum values swapped": [enum(symbols, "repeated E e = 1;") for symbols in ("A = 1; B = 2;", "A = 2; B = 1;")],
    "enum number reused": [enum("A = 1;"), enum(""), enum("B = 1;")],
}
ACCEPTED = {
    "renamed": ["int64 a = 1;", "int64 b = 1;"],
    "removed and restored": ["int64 a = 1;", "", "int64 a = 1;"],
    "made optional": ["int64 a = 1;", "optional int64 a = 1;"],
    "no longer optional": ["optional int64 a = 1;", "int64 a = 1;"],
    "enum value added": [enum("A = 1;"), enum("A = 1; B = 2;")],
    "enum value renamed": [enum("A = 1;"), enum("B = 1;"), enum("C = 1;")],
    "repeated enum value renamed": [enum(symbol, "repeated E e = 1;") for symbol in ("A = 1;", "B = 1;")],
    "enum value removed": [enum("A = 1;"), enum("reserved 1;")],
}


@pytest.mark.sampled
@pytest.mark.parametrize("case", [*REFUSED, *ACCEPTED])
async def test_the_check_and_the_registration_agree(case):
    *earlier, new = (REFUSED | ACCEPTED)[case]
    async with running() as client:
        for text in earlier:
            assert (await register(client, text)).status == 200
        checked = await client.post("/schemas/s/check", body(new))
        reply = await register(client, new)
        assert (checked["compatible"], reply.status) == ((False, 409) if case in REFUSED else (True, 200))
        assert reply.json().get("reasons", []) == checked["reasons"]


RANGES = {"int32": (-(2**31), 2**31), "int64": (-(2**63), 2**63), "uint32": (0, 2**32), "uint64": (0, 2**64)}


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["%s", "optional %s", "repeated %s", "map<string, %s>"])
@pytest.mark.parametrize(("old", "new"), list(permutations(RANGES, 2)))
async def test_an_integer_type_may_change_only_to_one_that_holds_all_its_values(old, new, form):
    holds_all = RANGES[new][0] <= RANGES[old][0] and RANGES[old][1] <= RANGES[new][1]
    async with running() as client:
        await register(client, f"{form % old} a = 1;")
        assert (await register(client, f"{form % new} a = 1;")).status == (200 if holds_all else 409)


@pytest.mark.slow
async def test_a_misreading_that_was_allowed_once_prevents_no_later_version():
    async with running() as client:
        await register(client, "int64 a = 1; int64 b = 2;")
        assert (await register(client, "int32 a = 1; int64 b = 2;", compatibility="none")).json()["warnings"]
        assert (await register(client, "int32 a = 1; int64 b = 2;", compatibility="backward")).status == 200
        assert (await register(client, "int32 renamed = 1; int64 b = 2; int64 c = 3;")).status == 200
        (reason,) = (await register(client, "int32 renamed = 1; int32 b = 2;")).json()["reasons"]
        assert reason.startswith("M.b: ")
