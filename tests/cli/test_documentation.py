"""The examples of the command line run in order on a fresh node and print what their page shows."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ayder.client.testing import running_node
from tests.support.examples import text_fits
from tests.system.docs.pages import ROOT, examples, text_of


@pytest.mark.slow
def test_the_documented_examples_run(tmp_path: Path) -> None:
    page = "reference/cli.md"
    program = tmp_path / "bin" / "ayder"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nPYTHONPATH="{ROOT}" exec "{sys.executable}" -m ayder "$@"\n')
    program.chmod(0o755)
    blocks = list(examples(text_of(page)))
    assert len(blocks) >= 6
    with running_node() as node:
        environment = {"PATH": f"{program.parent}:{os.environ['PATH']}", "AYDER_URL": node.url, "HOME": str(tmp_path)}
        for block in blocks:
            done = subprocess.run(["sh", "-eu", "-c", block.code], cwd=tmp_path, env=environment, capture_output=True, text=True)
            where = f"{page} line {block.line}"
            assert done.returncode == 0, f"{where}: {done.stderr}"
            assert text_fits(block.shown, done.stdout), f"{where} printed\n{done.stdout}{done.stderr}"
