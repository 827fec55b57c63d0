"""A hatchling build hook that compiles the modules listed in ``pyproject.toml`` with mypyc and adds them to the wheel.

It runs only if ``HATCH_BUILD_HOOK_ENABLE_CUSTOM`` is set, as ``make dist COMPILED=1`` does. Python prefers an extension module to
a source file of the same name, so no other code needs to know about them. All the modules are compiled into one shared library,
so that they call each other directly.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import setuptools  # before mypyc, which otherwise takes distutils
from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from mypyc.build import mypycify
from setuptools.command.build_ext import build_ext

__all__ = ["CompiledModules"]

FOLDER = Path("build", "compiled")
"""The build directory. It is kept, so that later builds are incremental."""
TYPE_CHECKER = ("--config-file=", "--follow-imports=silent", "--ignore-missing-imports", f"--cache-dir={FOLDER / 'types'}")
"""Lenient mypy options, because ``make check`` already checks the types."""


def compile_modules(sources: Sequence[str]) -> dict[str, str]:
    """Compile source files, given relative to the project root. Map each extension's path to its path in the wheel."""
    extensions = mypycify([*TYPE_CHECKER, *sources], target_dir=str(FOLDER), group_name="ayder", multi_file=True, debug_level="0")
    command = build_ext(setuptools.Distribution({"name": "ayder", "ext_modules": extensions}))
    places = FOLDER / "extensions"
    command.build_lib, command.build_temp = str(places), str(FOLDER / "objects")
    command.ensure_finalized()
    command.run()
    return {path: str(Path(path).relative_to(places)) for path in command.get_outputs()}


class CompiledModules(BuildHookInterface[Any]):
    """Adds the extensions to the wheel, which then fits one platform and one version of Python."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Called before the wheel is written."""
        if version != "standard":  # an editable installation runs the sources
            return
        build_data["force_include"] |= compile_modules(self.config["modules"])
        build_data["pure_python"], build_data["infer_tag"] = False, True
