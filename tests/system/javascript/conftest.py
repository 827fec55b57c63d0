import sys

import pytest

from tests.support.releases import NEWEST, old_code, released_source
from tests.support.server import Server


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    """The URL of a node that the tests of a module share."""
    with Server(tmp_path_factory.mktemp("node")) as server:
        yield server.start()


@pytest.fixture(scope="module")
def previous_url(tmp_path_factory):
    """Like ``url``, for a node of the previous release."""
    source = released_source(NEWEST, tmp_path_factory.mktemp("release"))
    with Server(tmp_path_factory.mktemp("node")) as server:
        yield server.start(command=[sys.executable, "-c", old_code(source)])
