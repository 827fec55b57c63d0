"""Hypothesis settings. Every run generates the same examples, so that no test fails at random.

``make test`` runs half of each test's nominal number of examples. ``DRAWN_TIMES=20 python -m pytest -m hypothesis`` runs twenty
times the nominal number, and different ones each time. Hypothesis prints how to reproduce a failure.
"""

from __future__ import annotations

import os
from math import ceil
from typing import Any

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

__all__ = ["drawn"]

_TIMES = int(os.environ.get("DRAWN_TIMES", "0"))
_SCALE = _TIMES or 0.5

if not _TIMES:
    # Hypothesis mixes literals from all imported project modules into its examples, even when it is derandomized. The examples
    # would then change with every unrelated edit, and with the tests that a worker happened to run before.
    assert callable(providers._get_local_constants)
    providers._get_local_constants = lambda: providers._local_constants

settings.register_profile("ayder", derandomize=not _TIMES, deadline=None, max_examples=ceil(100 * _SCALE))
settings.load_profile("ayder")  # tests/conftest.py imports this module, so the profile applies to every test


def drawn(examples: int, *, suppress: tuple[HealthCheck, ...] = (), **more: Any) -> settings:
    """Return the ``settings`` decorator for a property test with this nominal number of examples and no checks on speed."""
    return settings(max_examples=ceil(examples * _SCALE), suppress_health_check=[HealthCheck.too_slow, *suppress], **more)
