"""Retention warns of a trim that has failed, but only if this node is going to retry it."""

import pytest
import trio

from ayder.broker.writing.proposer import Proposer
from ayder.model.errors import AyderError, ErrorCode
from tests.support.in_process import running
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("change", "warns"),
    [({}, True), ({"shutting_down": True}, False), ({"is_leading": False}, False)],
    ids=["still leading", "stopping", "no longer leading"],
)
async def test_a_failed_trim_is_a_warning_only_if_the_node_still_leads(monkeypatch, caplog, change, warns):
    failures = []

    async def fail(_uids):
        for name, value in change.items():
            patch.setattr(Proposer, name, value)
        failures.append(AyderError(ErrorCode.SHUTTING_DOWN, "the trim was rejected"))
        raise failures[-1]

    async with running(topics__retention_check_ms=10) as client:
        with monkeypatch.context() as patch:
            patch.setattr(client.node.cleaner.retention, "enforce", fail)
            await until(lambda: failures)
            await trio.lowlevel.checkpoint()
    assert ("could not enforce retention" in caplog.text) == warns
