"""At a fixed rate, ``ayder bench`` never waits for a request's time in epoll, which rounds a timeout up to a millisecond."""

import select

import pytest

from ayder.cli.bench.jobs import ProduceJob
from ayder.cli.bench.load import Load
from ayder.cli.bench.numbered_records import NumberedRecords
from ayder.client.testing import running_node


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(select, "epoll"), reason="other selectors have exact timeouts")
def test_epoll_gets_no_short_timeout(monkeypatch):
    timeouts = []
    with running_node() as node:
        load = Load(ProduceJob("t", 1, NumberedRecords(64, 1), None), lambda: node.url, node.token, 8)
        wait = load._selector.select
        monkeypatch.setattr(load._selector, "select", lambda timeout: timeouts.append(timeout) or wait(timeout))
        load.run(0.1, 50)
    assert load.statuses == {200: 5}
    assert not [timeout for timeout in timeouts if 0 < timeout < 1]
