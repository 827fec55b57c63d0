"""Three members follow topics that are created while they run, on three nodes, through the kill of the leader."""

import contextlib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from random import Random

import pytest

from ayder.client import Client, NotFound
from tests.support.soak import short_and_long
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.cluster.sharing import Member

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

KINDS = ("python", "javascript-1", "javascript-2")
PARTITIONS = 8
WAVE = 25
ORDINARY_NODE = {"storage__segment_bytes": 64 << 20, "storage__segment_blocks": 100_000, "logging__level": "info"}


def handled(ledger):
    """Return the next offset of each partition, and the number of repeats. Assert that no record has overtaken another."""
    next_offsets = Counter()
    repeats = 0
    for line in ledger.read_text().split("\n")[:-1]:
        _, topic, partition, offset = line.split()
        place = (topic, int(partition))
        assert int(offset) <= next_offsets[place], f"{line} skips offset {next_offsets[place]}"
        if int(offset) == next_offsets[place]:
            next_offsets[place] += 1
        else:
            repeats += 1
    return next_offsets, repeats


@pytest.mark.timeout(900)
@short_and_long("count", 150, 1000)
def test_each_record_is_handled_once_and_in_order(tmp_path, count):
    random = Random(count)
    sent = Counter()
    ledger = tmp_path / "ledger"
    ledger.touch()

    def send(*places):
        with client.transaction() as changes:
            for topic, partition in places:
                changes.send(topic, "x", partition=partition)
        sent.update(places)

    def add_topics(numbers):
        """Create topics in waves, and write to all their partitions and to some older ones."""
        for start in range(0, len(numbers), WAVE):
            names = [f"tenant.{number}" for number in numbers[start : start + WAVE]]
            with ThreadPoolExecutor(WAVE) as pool:
                list(pool.map(lambda name: client.topic(name).create(PARTITIONS), names))
            send(*product(names, range(PARTITIONS)))
            send(*random.choices(list(sent), k=WAVE))

    def while_members_run(condition, complaint):
        def checked():
            assert all(member.process.poll() is None for member in members), "\n".join(map(str, members))
            return condition()

        wait_for(checked, lambda: "\n".join([complaint, *map(str, members)]), interval=0.5)

    def shares():
        with contextlib.suppress(NotFound):
            return [sum(map(len, member["partitions"].values())) for member in client.group("ledger").info()["members"]]
        return []

    def wait_for_even_shares(topics):
        even_shares = [(topics * PARTITIONS + number) // len(KINDS) for number in range(len(KINDS))]
        while_members_run(lambda: sorted(shares()) == even_shares, "the shares are uneven")

    with contextlib.ExitStack() as exits:
        cluster = exits.enter_context(Cluster(tmp_path, stable_leader=False, **ORDINARY_NODE))
        cluster.start()
        cluster.wait_founded()
        urls = [cluster.advertised_url(name) for name in cluster.names]
        client = exits.enter_context(Client(urls, token="dev", timeout=HANG_S))
        members = [Member("many_topics_member", kind, urls, ledger, tmp_path / kind) for kind in KINDS]
        for member in members:
            exits.callback(member.kill)
        add_topics([0])
        wait_for_even_shares(1)

        before_kill = count * 9 // 10
        add_topics(range(1, before_kill))
        while_members_run(lambda: handled(ledger)[0] == sent, "records are missing before the kill")
        wait_for_even_shares(before_kill)

        # Two members commit only between their turns, so their cursors now refer to the memory of the leader that is killed.
        send(*sent)
        while_members_run(lambda: handled(ledger)[0] == sent, "records of the transaction are missing")
        send(*random.choices(list(sent), k=100))
        cluster.kill(cluster.wait_leader())
        add_topics(range(before_kill, count))

        while_members_run(lambda: handled(ledger)[0] == sent, "records are missing")
        wait_for_even_shares(count)
        for member in members:
            member.stop()
        assert client.group("ledger").info()["lag"] == 0
        assert {line.split()[0] for line in ledger.read_text().splitlines()} == set(KINDS)
        assert handled(ledger) == (sent, 0), "\n".join(map(str, members))
