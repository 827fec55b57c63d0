import uuid

import pytest

from ayder.client.tasks import Tasks
from tests.client.tasks.interference import Requests


@pytest.fixture
def tasks(ayder):
    return Tasks(f"t{uuid.uuid4().hex[:8]}", ayder)


@pytest.fixture
def requests(monkeypatch):
    return Requests(monkeypatch)
