"""The programs of the guide to Node print what the guide shows, in a project that has installed the client from the checkout."""

import re

import pytest

from tests.support.examples import script_variables
from tests.system.docs.pages import ROOT, text_of
from tests.system.javascript.programs import run

pytestmark = pytest.mark.slow


def test_the_programs_of_the_guide_run_in_order(url, tmp_path):
    guide = text_of("guides/node-and-go.md")
    programs = re.findall(r"```js\n(.*?)```\n```text\n(.*?)```", guide, re.DOTALL)
    assert len(programs) == guide.count("```js\n") == 7
    (tmp_path / "package.json").write_text("{}")
    run("npm", "install", "--offline", "--no-audit", ROOT, cwd=tmp_path)
    for code, shown in programs:
        (tmp_path / "program.mjs").write_text(code)
        assert run("node", "program.mjs", cwd=tmp_path, AYDER_URL=url, AYDER_TOKEN="dev") == shown


def test_the_sample_test_starts_its_own_node(tmp_path):
    (code,) = re.findall(r"```js\n(.*?)```", text_of("guides/testing-applications.md"), re.DOTALL)
    (tmp_path / "signups.test.mjs").write_text(code)
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules" / "ayder").symlink_to(ROOT)
    output = run("node", "--test", "--test-reporter=tap", cwd=tmp_path, PATH=script_variables()["PATH"])
    assert "# pass 1\n" in output
