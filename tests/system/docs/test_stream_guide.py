"""The examples in the guide to stream processing produce the output shown."""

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
    prelude = attrs.evolve(PRELUDES[FIRST], code=PRELUDES[FIRST].code + f'ayder() {{ "{sys.executable}" -m ayder "$@"; }}\n')
    with running_node() as node:
        monkeypatch.setenv("AYDER_URL", node.url)
        for example in list(examples(text_of("guides/stream-processing.md")))[:count]:
            got = run(example, prelude, node.url, tmp_path)
            assert text_fits(example.shown, got), got
