"""Dividing partitions: each has one member, the shares are even, and a change moves few."""

import random
from collections import Counter

import pytest

from ayder.broker.sharing.balancing import divide
from ayder.model.records import partition_uid, topic_of


def owners_of(shares):
    return {uid: name for name, uids in shares.items() for uid in uids}


def uids_of(topics):
    return sorted(partition_uid(topic_id, number) for topic_id, count in topics for number in range(count))


def random_topics(rng):
    return tuple((topic_id, rng.choice([1, 1, 2, 3, 8, 13])) for topic_id in range(1, rng.randint(2, 7)))


@pytest.mark.parametrize("seed", range(4))
def test_shares_stay_even_as_members_come_and_go(seed):
    rng = random.Random(seed)
    for _ in range(10):
        topics = random_topics(rng)
        names = ["m0"]
        owners = {}
        for step in range(1, 12):
            if len(names) > 1 and rng.random() < 0.4:
                names.remove(rng.choice(names))
            else:
                names.append(f"m{step}")
            shares = divide(dict.fromkeys(names, topics), owners)
            owners = owners_of(shares)

            assert sorted(uid for uids in shares.values() for uid in uids) == uids_of(topics)
            totals = [len(uids) for uids in shares.values()]
            assert max(totals) - min(totals) <= 1
            for uids in shares.values():
                in_topic = Counter(map(topic_of, uids))
                assert all(in_topic[topic_id] >= count // len(names) for topic_id, count in topics)


@pytest.mark.parametrize("topics", [((1, 12),), tuple((topic_id, 1) for topic_id in range(1, 13))])
def test_only_the_partitions_of_a_member_that_joins_or_leaves_move(topics):
    owners = {}
    for count in range(1, 8):
        new = owners_of(divide({f"m{number}": topics for number in range(count)}, owners))
        assert {new[uid] for uid in new if new[uid] != owners.get(uid)} == {f"m{count - 1}"}
        owners = new
    for first in range(1, 7):
        new = owners_of(divide({f"m{number}": topics for number in range(first, 7)}, owners))
        assert {owners[uid] for uid in new if new[uid] != owners[uid]} == {f"m{first - 1}"}
        owners = new


@pytest.mark.parametrize("seed", range(3))
def test_a_member_gets_partitions_only_of_its_own_topics(seed):
    rng = random.Random(seed)
    for _ in range(30):
        topics = random_topics(rng)
        members = {f"m{number}": tuple(topic for topic in topics if rng.random() < 0.6) for number in range(5)}
        shares = divide(members, {uid: rng.choice([*members, "gone"]) for uid in uids_of(topics)})
        assert sorted(uid for uids in shares.values() for uid in uids) == uids_of(set().union(*members.values()))
        assert all(set(shares[name]) <= set(uids_of(members[name])) for name in members)


def test_a_shared_topic_goes_to_the_member_that_has_no_other():
    shares = divide({"both": ((1, 1), (2, 1)), "one": ((2, 1),)}, {})
    assert shares == {"both": [partition_uid(1, 0)], "one": [partition_uid(2, 0)]}
