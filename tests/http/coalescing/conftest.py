import importlib

import pytest

from ayder.http.coalescing import coalescer
from tests.support.frontends import frontends_bypassed


@pytest.fixture
def accelerator():
    try:
        return importlib.import_module("ayder.http.coalescing._sockets")
    except ImportError:
        pytest.skip("the accelerator is not compiled; it needs a C compiler and Python's headers")


@pytest.fixture
def rejoin_at_once(monkeypatch):
    """Otherwise one unusual request would keep its connection on the ordinary path for the rest of a test."""
    monkeypatch.setattr(coalescer, "REQUESTS_BEFORE_REJOINING", 0)


@pytest.fixture
def no_midnight(monkeypatch):
    """Daily quotas follow the system's clock, and would start again if a test ran across midnight UTC."""
    monkeypatch.setattr("ayder.http.middleware.rate_limits._DAY_S", 10**10)


@pytest.fixture
def without_frontends():
    with frontends_bypassed():
        yield
