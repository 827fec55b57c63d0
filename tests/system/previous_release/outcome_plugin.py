"""A pytest plug-in that runs inside the previous release's test suite and writes the outcome of each test to a file.

It is copied into that release's tree, so it cannot import other test modules of this one.

A failure is *internal*, and says nothing about programs, if test code could not import, find or call a name outside the
public Python API. An exception that is raised inside ayder is never internal, and neither is a failed assertion.
"""

import json
import re
import sys
import traceback
import types
from pathlib import Path

import pytest

OUTCOMES = "outcomes.jsonl"
"""One ``[test id, outcome, report]`` per line. The outcome is ``passed``, ``skipped``, ``failed`` or ``internal``."""

_PUBLIC_MODULES = ("ayder.client", "ayder.client.testing", "ayder.spark", "ayder.http.asgi")
_BAD_CALL = re.compile(r"(\w+)[\w.]*\(\) (missing \d|got an unexpected|got multiple|takes )")
_HELPERS = ("_pytest.", "importlib")
"""Modules that raise on behalf of their caller."""


def is_internal(error):
    """Return whether an exception only shows that the test uses internals that have changed."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_internal(inner) for inner in error.exceptions)
    if isinstance(error, pytest.Collector.CollectError):
        return is_internal(error.__cause__)
    if not isinstance(error, ImportError | AttributeError | TypeError):
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    callers = [name for frame in frames if not (name := frame.f_globals["__name__"]).startswith(_HELPERS)]
    if not callers or callers[-1].partition(".")[0] == "ayder":
        return False
    if isinstance(error, ImportError):
        return _is_internal_module(error.name or "")
    if isinstance(error, TypeError):
        call = _BAD_CALL.match(str(error))
        return call is not None and _is_internal_callable(call[1])
    if error.name is not None:
        return _is_internal_attribute(error.obj, error.name)
    # Pytest's monkeypatch raises the error itself, without `obj` and `name`.
    arguments = frames[-1].f_locals
    is_patch = frames[-1].f_globals["__name__"] == "_pytest.monkeypatch"
    return is_patch and _is_internal_attribute(arguments.get("target", arguments.get("obj")), arguments.get("name", ""))


def _is_internal_callable(name):
    """Return whether ayder defines a class or function of this name, and only outside the client and the public modules."""
    homes = [home for home, module in list(sys.modules.items()) if home.startswith("ayder.") and name in vars(module)]
    return bool(homes) and not any(home.startswith(_PUBLIC_MODULES) for home in homes)


def _is_internal_module(name):
    return name.startswith("ayder.") and name not in _PUBLIC_MODULES


def _is_internal_attribute(owner, name):
    if isinstance(owner, types.ModuleType):
        module = owner.__name__
        is_public = module in _PUBLIC_MODULES
    else:
        module = (owner if isinstance(owner, type) else type(owner)).__module__
        is_public = module.startswith(_PUBLIC_MODULES)  # any class of the client may be handed to a program
    return module.startswith("ayder.") and (name.startswith("_") or not is_public)


def _write(config, test, outcome, report=""):
    with (Path(config.rootpath) / OUTCOMES).open("a") as file:
        file.write(json.dumps([test, outcome, report]) + "\n")


def pytest_exception_interact(node, call, report):
    """Record a failure in any phase of a test, or in the collection of a module."""
    _write(node.config, node.nodeid, "internal" if is_internal(call.excinfo.value) else "failed", report.longreprtext)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.skipped or (report.passed and call.when == "call"):
        _write(item.config, item.nodeid, report.outcome)
    return report
