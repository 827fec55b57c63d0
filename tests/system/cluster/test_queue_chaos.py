"""Every queued record completes once, in the guaranteed order, while workers crash or stall and leaders are killed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.system.chaos.seeded import SEED
from tests.system.cluster.queue_chaos import run_queue_chaos

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def test_every_record_completes_once_and_in_order(tmp_path: Path) -> None:
    findings = run_queue_chaos(tmp_path, seed=SEED)
    print(f"seed {SEED}: {findings}")
    assert not findings.anomalies, findings.anomalies[:50]
    findings.check_worth()
