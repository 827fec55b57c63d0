"""CI upgrades only from the newest release, and leaves the other modules of this folder to ``make soak``."""

import pytest

from tests.support.releases import NEWEST


def pytest_itemcollected(item):
    if f'"{NEWEST}"' not in item.path.read_text():
        item.add_marker(pytest.mark.extra)
