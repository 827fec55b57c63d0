"""Node and browser fixtures for the console tests."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.support.in_process import scoped_tokens
from tests.support.server import Server
from tests.system.console.chromium import Browser
from tests.system.console.helpers import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Start a node shared by the module's tests, each of which uses its own topic or namespace."""
    folder = tmp_path_factory.mktemp("node")
    settings = folder / "tokens.toml"
    settings.write_text(scoped_tokens(reader="consume:public"))
    with Server(folder) as server:
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("AYDER_CONFIG", str(settings))
            server.spawn()
        server.wait_serving()
        yield Node(server.url)


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as one:
        yield one


@pytest.fixture
def browser(chromium: Browser) -> Iterator[Browser]:
    with chromium.visitor() as one:
        yield one
        # 404 is expected: a view may poll once more for something that was just deleted.
        unexpected = [said for said in one.errors if not re.search(r"status of (401|403|404|409)", said)]
        assert unexpected == []
