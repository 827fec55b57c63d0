"""The examples in the guides to stream processing and tables produce the output shown."""

import sys

import attrs
import pytest

from ayder.client.testing import running_node
from tests.support.examples import PRELUDES, run, text_fits
from tests.support.soak import short_and_long
from tests.system.docs.pages import FIRST, examples, text_of


@pytest.mark.slow
@short_and_long("count", 1, None)
def test_examples_produce_the_output_shown(tmp_path, monkeypatch, count):
    run_guide("guides/stream-processing.md", count, tmp_path, monkeypatch)


@pytest.mark.slow
def test_the_examples_of_tables_produce_the_output_shown(tmp_path, monkeypatch):
    run_guide("guides/tables.md", None, tmp_path, monkeypatch)


def run_guide(page, count, tmp_path, monkeypatch):
    prelude = attrs.evolve(PRELUDES[FIRST], code=PRELUDES[FIRST].code + f'ayder() {{ "{sys.executable}" -m ayder "$@"; }}\n')
    with running_node() as node:
        monkeypatch.setenv("AYDER_URL", node.url)
        for example in list(examples(text_of(page)))[:count]:
            got = run(example, prelude, node.url, tmp_path)
            assert text_fits(example.shown, got), got
