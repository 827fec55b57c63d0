"""The guide to subscribing prints what it shows when a reader runs all three languages in order on one node."""

import re

import pytest

from tests.support.examples import output_fits, run
from tests.support.server import Server
from tests.system.docs.pages import ROOT, Example, text_of
from tests.system.javascript import programs

GUIDE = text_of("guides/subscribing.md")
BLOCK_AND_OUTPUT = re.compile(r"^```(sh|python|js)\n(.*?)^```\n```(json|text)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def test_each_pattern_is_shown_in_each_language_with_its_output():
    _introduction, *sections = GUIDE.split("\n## ")
    assert [[found[1] for found in BLOCK_AND_OUTPUT.finditer(section)] for section in sections] == [["sh", "python", "js"]] * 4


@pytest.mark.slow
@pytest.mark.all_cases
def test_the_examples_run_in_order(tmp_path):
    programs.installed("curl")
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules" / "ayder").symlink_to(ROOT)

    with Server(tmp_path / "node") as server:
        url = server.start()
        for block in BLOCK_AND_OUTPUT.findall(GUIDE):
            example = Example(0, *block)
            if example.language == "js":
                (tmp_path / "program.mjs").write_text(example.code)
                printed = programs.run("node", "program.mjs", cwd=tmp_path, AYDER_URL=url, AYDER_TOKEN="dev")
            else:
                printed = run(example, url, tmp_path)
            assert output_fits(example, printed), f"{example.code}printed:\n{printed}"
