"""Fixtures that several of the system test suites use."""

from tests.support.small_disks import small_disk  # noqa: F401
