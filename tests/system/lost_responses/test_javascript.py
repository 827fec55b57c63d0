"""The rows of the JavaScript client."""

import pytest

from tests.support.soak import in_soak
from tests.support.waiting import LONG_LEASE_S
from tests.system.lost_responses.table import row

LEASE = f"const leaseMs = {LONG_LEASE_S * 1000};"


@pytest.mark.parametrize("order", [in_soak("none"), in_soak("key"), "partition"])
@row()
def test_jobs_start_once_and_in_order(cell, order):
    cell.fill(order)
    source = """
        const seen = new Set();
        const handle = (job) => {
          console.log(job.text());
          if (seen.add(job.text()).size === 4) stop.abort();
        };
        await bus.work(name, name, handle, { concurrency: 2, leaseMs, signal });
    """
    cell.started = cell.js(LEASE + source)
    cell.check_jobs(order)
