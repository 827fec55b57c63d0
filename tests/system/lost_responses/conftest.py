import pytest

from tests.support.server import Server

pytest.register_assert_rewrite("tests.system.lost_responses.cell")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """The node that the rows of a module share."""
    settings = {"storage__segment_bytes": 64 << 20, "storage__segment_blocks": 32_768, "logging__level": "info"}
    with Server(tmp_path_factory.mktemp("node"), **settings) as server:
        server.start()
        yield server
