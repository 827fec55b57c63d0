"""Hypothesis settings. Every run generates the same examples, so that no test fails at random.

``DRAWN_TIMES=20 python -m pytest -m hypothesis`` runs twenty times as many examples, and different ones each time. Hypothesis
prints how to reproduce a failure.
"""

from __future__ import annotations

import os
from typing import Any

from hypothesis import HealthCheck, settings

__all__ = ["drawn"]

_TIMES = int(os.environ.get("DRAWN_TIMES", "0"))

settings.register_profile("ayder", derandomize=not _TIMES, deadline=None, max_examples=100 * max(_TIMES, 1))
settings.load_profile("ayder")  # tests/conftest.py imports this module, so the profile applies to every test


def drawn(examples: int, *, suppress: tuple[HealthCheck, ...] = (), **more: Any) -> settings:
    """Return the ``settings`` decorator for a property test with this many examples and no checks on speed."""
    return settings(max_examples=examples * max(_TIMES, 1), suppress_health_check=[HealthCheck.too_slow, *suppress], **more)
