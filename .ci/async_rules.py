"""Run flake8-async several times faster than its own command line does, with the same findings.

Nearly all of its time goes into the few rules that walk a LibCST tree. Two changes reduce that work: source positions are
computed once per file instead of once per rule, and code that cannot concern those rules is hidden from them. Both are safe
only because autofix is not used. The other rules, which use ``ast``, still see every line.
"""

import ast
import gc
import re
import sys
from types import SimpleNamespace

import flake8_async
import flake8_async.runner
import libcst

RELEVANT = re.compile(r"async|await|yield|trio|nursery|cancel|move_on_|fail_a|noqa", re.IGNORECASE)


class SharedTree:
    """A replacement for ``libcst.MetadataWrapper`` that reuses the metadata of the current file."""

    _newest: libcst.MetadataWrapper | None = None

    def __init__(self, module: libcst.Module, *, unsafe_skip_copy: bool) -> None:
        if self._newest is None or self._newest.module is not module:
            SharedTree._newest = libcst.MetadataWrapper(module, unsafe_skip_copy=unsafe_skip_copy)
        self._module = module

    def visit(self, rule: libcst.CSTTransformer) -> libcst.Module:
        assert self._newest is not None
        self._newest.visit(rule)
        return self._module


def parse_relevant_code(source: str) -> libcst.Module:
    """Parse a module in which each function or class that has nothing to do with Trio is ``pass``. Line numbers are kept."""
    lines = source.split("\n")

    def hide(body: list[ast.stmt]) -> None:
        for node in body:
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                start, end = min(part.lineno for part in (node, *node.decorator_list)) - 1, node.end_lineno or node.lineno
                if not RELEVANT.search("\n".join(lines[start:end])):
                    lines[start:end] = [" " * node.col_offset + "pass", *[""] * (end - start - 1)]
                elif isinstance(node, ast.ClassDef):
                    hide(node.body)

    hide(ast.parse(source).body)
    return libcst.parse_module("\n".join(lines))


flake8_async.runner.cst = SimpleNamespace(MetadataWrapper=SharedTree)
flake8_async.cst_parse_module_native = parse_relevant_code
gc.set_threshold(100_000)
sys.exit(flake8_async.main())
