"""Clients that only follow redirects see delays, but no errors, during leadership transfers and restarts."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.system.cluster.leadership_transfer import run_transfers
from tests.system.cluster.plain_clients import KINDS

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


async def test_no_request_fails_during_leadership_transfers(tmp_path: Path) -> None:
    clients = await run_transfers(tmp_path, transfers=6, restarts=4)
    print(clients)
    assert not clients.failures, clients
    assert min(clients.answers[kind] for kind in KINDS) >= 5 and clients.redirects >= 10, clients.answers
