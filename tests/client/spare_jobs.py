"""Makes the number of spare jobs independent of real time."""

from ayder.client.workers import receiver, spare_jobs

LEASE_S = 3600


def count_every_job_as_quick(monkeypatch, hold_s=LEASE_S / 10):
    """A worker then takes ten jobs one by one, and about doubles its batch with each further request."""
    monkeypatch.setattr(spare_jobs, "WORK_S", 1e6)
    monkeypatch.setattr(receiver, "HOLD_S", hold_s)
