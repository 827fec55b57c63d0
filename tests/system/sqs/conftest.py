import os

import pytest

from tests.support.sqs import SDK_ENVIRONMENT


@pytest.fixture(autouse=True)
def isolated_sdk(monkeypatch):
    """Keep the developer's AWS profile, endpoint and credentials away from the SDK."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in SDK_ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
