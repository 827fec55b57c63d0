"""Every kind of consumer that shares survives bad records, an outage of its database and leader kills, on three nodes.

The members keep the ledger and the counters of ``sharing.py``, with unlimited attempts. A handler fails before it writes either:

* ``poison`` raises ``PermanentError``.
* ``hang`` never returns. The call is noted in the file ``hangs``.
* ``late`` outlasts its timeout once, and goes on to its transaction during the retry. Without the fence, it would count twice.
* Every record raises while the file ``outage`` exists. The call is noted in the file ``failures``.

Each member has one partition, and each partition gets all of these. The handlers' own requests time out before the handlers
do, so a leader kill also leaves transactions with an unknown outcome.
"""

from collections import Counter

import pytest

from tests.support.soak import short_and_long
from tests.system.cluster.local import Cluster
from tests.system.cluster.sharing import BAD_VALUES, PARTITIONS, SharedGroup

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

KINDS = ("blocking", "asyncio", "trio", "batches", "javascript", "javascript-batches")
MORE_THAN_THE_DEFAULT_ATTEMPTS = 8


def wait_for_calls(group, members, name, count, first_offset):
    """Wait until, in each partition, a record from ``first_offset`` on has been noted ``count`` times in the file ``name``."""

    def has_enough():
        calls = Counter((entry.partition, entry.offset) for entry in group.entries(name) if entry.offset >= first_offset)
        return len({partition for (partition, _), number in calls.items() if number >= count}) == PARTITIONS

    group.wait_for(has_enough, f"a partition has too few {name}", members)


def kill_the_leader(cluster, group, members):
    leader = cluster.wait_leader()
    cluster.kill(leader)
    group.wait_until_shared_by(*members)
    cluster.start(leader)
    cluster.wait_founded()


def send_bad_records_and_kill_the_leader(cluster, group, members):
    group.write_next("poison", "count", "late", "note", "poison", "poison")
    group.wait_until_shared_by(*members)

    first_offset = group.end()
    group.write_next("note", "hang", "count", "poison")
    wait_for_calls(group, members, "hangs", 1, first_offset)
    kill_the_leader(cluster, group, members)


def have_an_outage(group, members, outage_file):
    first_offset = min(max(entry.offset for entry in group.entries() if entry.partition == each) for each in range(PARTITIONS))
    outage_file.touch()
    group.write_next("count", "poison")
    wait_for_calls(group, members, "failures", MORE_THAN_THE_DEFAULT_ATTEMPTS, first_offset)
    outage_file.unlink()
    group.wait_until_shared_by(*members)


@pytest.mark.timeout(900)
@short_and_long("rounds", 1, 3)
def test_good_records_are_handled_in_order_and_each_bad_one_gives_one_dead_letter(tmp_path, rounds):
    with Cluster(tmp_path, stable_leader=False) as cluster:
        cluster.start()
        cluster.wait_founded()
        with SharedGroup(cluster, tmp_path, "retrying_member") as group:
            members = [group.start(kind) for kind in KINDS]
            group.wait_until_shared_by(*members)
            for _ in range(rounds):
                send_bad_records_and_kill_the_leader(cluster, group, members)
                have_an_outage(group, members, tmp_path / "outage")
                group.write_next("count", "poison", "count")
                kill_the_leader(cluster, group, members)
            group.finish(*members)

            bad_offsets = [offset for offset, value in enumerate(group.values) if value in BAD_VALUES]
            assert group.dead_letters() == [(partition, offset) for partition in range(PARTITIONS) for offset in bad_offsets]
