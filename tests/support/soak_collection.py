"""A pytest plug-in that does not even create the cases marked ``soak`` if ``-m`` would deselect them all.

They are a quarter of all cases, and every parallel worker collects for itself.
"""

import functools
import itertools
import re

import pytest
from _pytest.mark.expression import Expression


@functools.cache
def may_select_soak(expression):
    """Return whether ``-m EXPRESSION`` selects a soak case with any combination of other marks."""
    if not re.fullmatch(r"[\w ()]*\bsoak\b[\w ()]*", expression):
        return True
    others = set(re.findall(r"\w+", expression)) - {"and", "or", "not", "soak"}
    try:
        compiled = Expression.compile(expression)
    except SyntaxError:
        return True  # pytest reports it
    combinations = (marks for size in range(len(others) + 1) for marks in itertools.combinations(others, size))
    return any(compiled.evaluate({"soak", *marks}.__contains__) for marks in combinations)


def _has_soak(marks):
    return any(mark.name == "soak" for mark in marks)


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(collector, name, obj):
    if may_select_soak(collector.config.option.markexpr) or not collector.istestfunction(obj, name):
        return None
    is_soak = _has_soak(getattr(obj, "pytestmark", ())) or _has_soak(collector.iter_markers())
    return [] if is_soak else None


@pytest.hookimpl(wrapper=True)
def pytest_generate_tests(metafunc):
    yield
    if not may_select_soak(metafunc.config.option.markexpr):
        # Pytest has no public way to drop a case here. One must remain, or it would call the test without parameters.
        metafunc._calls[:] = [call for call in metafunc._calls if not _has_soak(call.marks)] or metafunc._calls[:1]
