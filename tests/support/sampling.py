"""A pytest plug-in that divides the cases of a parametrized test between the two tiers.

Of a test marked ``sampled``, ``make test`` runs a tenth of the cases, rounded up. The others get the mark ``slow``, so
``make test-slow`` runs them. The sample depends only on the names of the cases. It is drawn at random, because every tenth row
of a table could have the same value in one column.
"""

import math
import random

import pytest

_ONE_IN = 10


def pytest_configure(config):
    config.addinivalue_line("markers", "sampled: make test runs a tenth of its cases, and make test-slow runs the others")


@pytest.hookimpl(tryfirst=True)  # before -m selects tests by their marks
def pytest_collection_modifyitems(items):
    tables = {}
    for item in items:
        if item.get_closest_marker("sampled") and not any(map(item.get_closest_marker, ("slow", "soak"))):
            tables.setdefault((item.parent, item.originalname), []).append(item)

    for (_, name), cases in tables.items():
        cases.sort(key=lambda case: case.name)
        random.Random(name).shuffle(cases)
        sample_size = math.ceil(len(cases) / _ONE_IN)
        for case in cases[sample_size:]:
            case.add_marker(pytest.mark.slow)
