"""The guide's recipe for an optimistic append stays correct when writers race."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from typing import Any

import pytest

from ayder.client import Client, Conflict
from ayder.client.testing import running_node
from tests.support.waiting import HANG_S
from tests.system.docs.pages import examples, text_of

WRITERS = 4
RACES = 10
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def ayder() -> Iterator[Client]:
    with running_node() as node, Client(node.url, token=node.token) as client:
        yield client


def recipe() -> Any:
    (code,) = [block.code for block in examples(text_of("guides/transactions.md")) if "def add_to_balance" in block.code]
    names: dict[str, Any] = {}
    exec(code.partition("with Client()")[0], names)
    return names["add_to_balance"]


class RacingClient:
    """A client whose first transaction waits until every writer has read, so that all of them decide on the same balance."""

    def __init__(self, client: Client, barrier: threading.Barrier) -> None:
        self._client = client
        self._barrier: threading.Barrier | None = barrier
        self.kv = client.kv
        self.topic = client.topic

    def transaction(self) -> Any:
        if self._barrier is not None:
            self._barrier.wait(HANG_S)
            self._barrier = None
        return self._client.transaction()


def test_racing_withdrawals_never_overdraw_an_account(ayder: Client) -> None:
    add_to_balance = recipe()
    ledger = ayder.topic("ledger")
    ledger.create()

    def race(account: str, amount: int) -> list[bool]:
        barrier = threading.Barrier(WRITERS)
        with ThreadPoolExecutor(WRITERS) as pool:
            return list(pool.map(lambda _: add_to_balance(RacingClient(ayder, barrier), account, amount), range(WRITERS)))

    for number in range(RACES):
        account = f"account-{number}"
        assert race(account, 25) == [True] * WRITERS
        assert race(account, -40).count(True) == 2

        amounts = [record.json() for record in ledger.read() if record.key == account.encode()]
        assert list(accumulate(amounts)) == [25, 50, 75, 100, 60, 20]


def test_one_writer_gets_each_expected_offset(ayder: Client) -> None:
    topic = ayder.topic("minutes")
    topic.create(partitions=1)

    def append(offset: int) -> bool:
        try:
            with ayder.transaction() as changes:
                changes.send(topic.name, offset, partition=0, expected_offset=offset)
        except Conflict:
            return False
        return True

    with ThreadPoolExecutor(WRITERS) as pool:
        for offset in range(RACES):
            assert list(pool.map(append, [offset] * WRITERS)).count(True) == 1
    assert [record.json() for record in topic.read()] == list(range(RACES))
