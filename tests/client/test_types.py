"""Type checkers see results in blocking code and awaitables in async code, and report misuse."""

import subprocess
import sys

import pytest

from tests.system.docs.pages import ROOT

RIGHT = """
from collections.abc import AsyncIterator, Awaitable, Iterator
from typing import assert_type
from ayder.client import AsyncClient, Awaits, Blocks, Client, GroupRecord, Job, Receipt, Record

def blocking(ayder: Client) -> None:
    assert_type(ayder.topic("t").send("v", key=b"k"), Receipt)
    assert_type(ayder.topic("t").read(-10), Iterator[Record])
    assert_type(ayder.group("g").read("t"), Iterator[GroupRecord[Blocks]])
    for record in ayder.group("g").read("t"):
        assert_type(record.commit(), None)
    for job in ayder.queue("t", "g").jobs():
        with job as held:
            assert_type(held, Job[Blocks])

async def awaiting(ayder: AsyncClient) -> None:
    assert_type(ayder.topic("t").send("v"), Awaitable[Receipt])
    assert_type(await ayder.group("g").read("t"), AsyncIterator[GroupRecord[Awaits]])
    async with ayder.topic("t").read("latest") as records:
        assert_type(records, AsyncIterator[Record])
    async with ayder.topic("t").producer() as producer:
        assert_type(producer.send("v"), Awaitable[None])
"""
WRONG = """
from ayder.client import AsyncClient, Client

Client().topic("t").send("v", kye="k")
Client().topic("t").send("v").ofset
AsyncClient().kv("n")["k"]
with AsyncClient().kv("n").lock("k"): pass
"""


@pytest.mark.slow
def test_type_checkers_distinguish_blocking_and_async_clients() -> None:
    def errors(code: str) -> list[str]:
        # Errors inside the package are silenced, as they are for users, however this checkout is installed.
        flags = ["--config-file=", "--strict", "--follow-imports=silent", "--no-error-summary"]
        command = [sys.executable, "-m", "mypy", *flags, "-c", code]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
        assert not done.stderr, done.stderr
        return [line for line in done.stdout.splitlines() if "error:" in line]

    assert errors(RIGHT) == []
    assert {int(line.split(":")[1]) for line in errors(WRONG)} == {4, 5, 6, 7}
