"""Every kind of file in a data directory, damaged in every way (``table.py``)."""

import pytest

from tests.system.damage import runbook
from tests.system.damage.files import files_by_kind
from tests.system.damage.runner import DEPLOYMENTS, open_runner
from tests.system.damage.table import CELLS, ROW_OF


@pytest.fixture(scope="module")
def runner():
    with open_runner() as runner:
        yield runner


def test_the_manual_has_the_current_table():
    text = runbook.PAGE.read_text(encoding="utf-8")
    assert text == runbook.with_current_table(text), "run `make docs`"


@pytest.mark.soak
def test_every_kind_of_file_has_a_row(runner):
    directories = [runner.prepared(name)[0].directory / "n1" for name in DEPLOYMENTS]
    assert {kind for directory in directories for kind in files_by_kind(directory)} == set(ROW_OF)


@pytest.mark.soak
@pytest.mark.parametrize("cell", CELLS, ids=str)
def test_cell(runner, cell):
    assert runner.run(cell) <= cell.worst_outcome
