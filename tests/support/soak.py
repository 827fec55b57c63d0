"""Helpers that run a small form of a test in ``make test`` and leave its long repetitions to ``make soak``."""

import pytest


def in_soak(*values, id=None):
    """Return a test parameter that only ``make soak`` runs."""
    return pytest.param(*values, marks=pytest.mark.soak, id=id)


def short_and_long(name, short, long):
    """Parametrize a test with the value ``short`` in ``make test`` and the value ``long`` in ``make soak``."""
    return pytest.mark.parametrize(name, [pytest.param(short, id="short"), in_soak(long, id="long")])
