import pytest

from ayder.client.requests import retry_policy
from tests.support.server import Server
from tests.support.waiting import HANG_S

pytest.register_assert_rewrite("tests.system.lost_responses.cell")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """The node that the rows of a module share."""
    settings = {"storage__segment_bytes": 64 << 20, "storage__segment_blocks": 32_768, "logging__level": "info"}
    with Server(tmp_path_factory.mktemp("node"), **settings) as server:
        server.start()
        yield server


@pytest.fixture(autouse=True)
def patient_clients(request, monkeypatch):
    """Keep a client from giving up on a response during a stall of the machine, which would be a second lost response."""
    if "fault" in request.fixturenames and request.getfixturevalue("fault") != "silence":
        monkeypatch.setattr(retry_policy, "SILENCE_S", HANG_S)
