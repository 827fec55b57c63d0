"""A sealed header gives back its owners with the cluster's salt, and nothing otherwise."""

import random

import pytest

from ayder.model.owners import OWNER, owner_of, owners_in, owners_of_copy, sealed
from ayder.model.runs import encode_headers

SALT = b"s" * 16
NONCE = b"n" * 8


def test_each_record_of_a_batch_gets_its_own_owners_back():
    chance = random.Random(1)
    counts = [chance.randrange(10) for _ in range(30)] + [2001, 1]
    records = [b"".join(owner_of(SALT, 5, chance.randbytes(4)) for _ in range(count)) for count in counts]
    assert [owners_in(SALT, headers) for headers in sealed(SALT, NONCE, records)] == records


def test_another_salt_finds_no_owners():
    [headers] = sealed(SALT, NONCE, [owner_of(SALT, 5, b"ann")])
    assert owners_in(b"t" * 16, headers) == b""


@pytest.mark.parametrize("value", [b"", b"team-a", b"A" * 16, b"A" * 48, b"\xff" * 48])
def test_a_header_that_a_producer_set_before_its_name_was_reserved_leaves_the_record_to_its_key(value):
    assert owners_of_copy(SALT, 5, b"ann", encode_headers([(OWNER, value)])) == owner_of(SALT, 5, b"ann")


def test_a_job_that_goes_back_and_forth_gains_no_further_owners():
    headers = b""
    sizes = []
    for topic_id in [5, 6] * 3:
        [headers] = sealed(SALT, NONCE, [owners_of_copy(SALT, topic_id, b"ann", headers, keeps_key=True)])
        sizes.append(len(headers))
    assert len(set(sizes[1:])) == 1
