"""Runs ``page.js`` in each runtime."""

from pathlib import Path

import pytest

from tests.system.subscribe.runtimes import in_chromium, in_node_js


@pytest.fixture(scope="module", params=[in_chromium, in_node_js], ids=["chromium", "node"])
def runtime(request, tmp_path_factory):
    with request.param(tmp_path_factory.mktemp("runtime")) as page:
        yield page


@pytest.fixture
def page(runtime):
    runtime.evaluate("{" + Path(__file__).with_name("page.js").read_text() + "; null}")
    yield runtime
    runtime.evaluate("globalThis.subscription?.close()")
