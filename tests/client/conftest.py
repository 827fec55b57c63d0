"""The fixtures that users take from ``ayder.client.testing``, except that each module has its own node."""

import pytest

from ayder.client.testing import ayder, ayder_cluster, running_node

__all__ = ["ayder", "ayder_cluster"]


@pytest.fixture(scope="module")
def ayder_node():
    """With one node for the session, a test would see the topics of whichever modules its worker had run before."""
    with running_node() as node:
        yield node
