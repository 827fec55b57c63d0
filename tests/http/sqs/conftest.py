import time

import pytest

from tests.support.clocks import Clocks
from tests.support.in_process import running
from tests.support.sqs import Sqs


@pytest.fixture
def clocks(monkeypatch):
    return Clocks(wall_ms=int(time.time() * 1000)).use(monkeypatch)


@pytest.fixture
async def sqs(clocks):
    """A client of a node whose log time moves only with ``clocks``."""
    async with running() as client:
        yield Sqs(client)
