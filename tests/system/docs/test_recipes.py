"""The blocks of docs/guides/recipes.md run in order against a new node."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import attrs
import pytest

from tests.support.examples import documents, fits, text_fits
from tests.support.server import Server
from tests.system.docs.pages import ROOT, examples, text_of

pytestmark = pytest.mark.slow


@attrs.define
class Place:
    """The environment of a recipe: a directory with programs, and variables."""

    folder: Path
    closing: ExitStack
    variables: dict[str, str] = attrs.Factory(dict)

    def program(self, name: str, text: str) -> None:
        path = self.folder / "bin" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)

    def start(self, server: Server) -> Server:
        self.closing.enter_context(server)
        self.variables["AYDER_URL"] = server.start()
        return server


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    with ExitStack() as closing:
        made = Place(tmp_path, closing)
        made.program("ayder", f'PYTHONPATH="{ROOT}" exec "{sys.executable}" -m ayder "$@"')
        yield made


def test_the_recipes_produce_the_output_shown(place: Place) -> None:
    place.start(Server(place.folder / "node"))
    path = f"{place.folder / 'bin'}:{os.environ['PATH']}"
    blocks = list(examples(text_of("guides/recipes.md")))
    assert blocks
    for block in blocks:
        done = subprocess.run(
            ["sh", "-eu", "-c", block.code],
            cwd=place.folder,
            env={"PATH": path, "HOME": str(place.folder), **place.variables},
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, f"{block.code}\n{done.stdout}{done.stderr}"
        if block.shown_as == "json":
            assert fits(documents(block.shown), documents(done.stdout)), done.stdout
        elif block.shown_as:
            assert text_fits(block.shown, done.stdout), f"{block.code}\n{done.stdout}{done.stderr}"
