"""The session-wide node that users get from ``ayder.client.testing``, which ``conftest.py`` replaces for the other modules."""

import pytest

from ayder.client.testing import ayder_node

__all__ = ["ayder_node"]


@pytest.mark.slow
def test_the_client_fixture_writes_to_the_shared_node(ayder):
    assert ayder.topic("orders").send({"id": 1}).offset == 0
