import importlib

import pytest


@pytest.fixture
def accelerator():
    try:
        return importlib.import_module("ayder.http.coalescing._sockets")
    except ImportError:
        pytest.skip("the accelerator is not compiled; it needs a C compiler and Python's headers")
