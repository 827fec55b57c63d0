"""An exception from a child process keeps its name and message, even if its own pickle is unusable."""

import importlib
import sys

import pytest

from ayder.client.workers.exception_copies import copy_exception, rebuild_exception


class FormatsItsMessage(Exception):
    """Unpickling passes the finished message to ``__init__``, which formats it again."""

    def __init__(self, card):
        super().__init__(f"{card} was declined")


class PicklesAsAnotherType(Exception):
    def __reduce__(self):
        return RuntimeError, self.args


@pytest.mark.parametrize("kind", [FormatsItsMessage, PicklesAsAnotherType])
def test_a_pickle_that_changes_the_exception_is_not_used(kind):
    original = kind("visa")
    rebuilt = rebuild_exception(copy_exception(original))
    assert type(rebuilt) is kind
    assert str(rebuilt) == str(original)


def test_the_worker_does_not_import_the_module_of_an_exception(tmp_path, monkeypatch):
    (tmp_path / "only_in_the_child.py").write_text("class Declined(Exception): pass")
    monkeypatch.syspath_prepend(tmp_path)
    copy = copy_exception(importlib.import_module("only_in_the_child").Declined("visa"))
    del sys.modules["only_in_the_child"]

    assert repr(rebuild_exception(copy)) == "Declined('visa')"
    assert "only_in_the_child" not in sys.modules
