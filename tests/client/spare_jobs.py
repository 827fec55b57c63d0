"""Makes the number of spare jobs independent of real time."""

from ayder.client.workers import receiver, spare_jobs

LEASE_S = 3600


def count_every_job_as_quick(monkeypatch, hold_s=LEASE_S / 10):
    """A worker then asks for more spare jobs after each job, and for about 256 after 90 jobs."""
    monkeypatch.setattr(spare_jobs, "WORK_S", 1e6)
    monkeypatch.setattr(receiver, "HOLD_S", hold_s)
