import pytest

from ayder.http.frontends.merger import Merger


@pytest.fixture
def merged(monkeypatch):
    """The commands that nodes have accepted from their frontends."""
    commands, merge = [], Merger._merge

    def record(merger, command, waiter):
        commands.append(command)
        merge(merger, command, waiter)

    monkeypatch.setattr(Merger, "_merge", record)
    return commands
