"""The adapter in ``examples/socket-io`` joins the rooms of two Socket.IO servers."""

import shutil

import pytest

from tests.system.docs.pages import ROOT
from tests.system.javascript.programs import HERE, run

pytestmark = pytest.mark.slow


def test_rooms_work_across_two_servers_without_a_group(url, tmp_path):
    project = shutil.copytree(ROOT / "examples" / "socket-io", tmp_path / "chat", ignore=shutil.ignore_patterns("node_modules"))
    run("npm", "ci", "--prefer-offline", "--ignore-scripts", "--no-audit", cwd=project)
    run("npm", "install", "--no-save", "--offline", "--ignore-scripts", "--no-audit", ROOT, cwd=project)
    for name in ("socket_io_rooms.mjs", "scenario_helpers.mjs"):
        shutil.copy(HERE / name, project)
    assert run("node", "socket_io_rooms.mjs", cwd=project, AYDER_URL=url, AYDER_TOKEN="dev") == "passed\n"
