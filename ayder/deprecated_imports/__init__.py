"""Keeps the import paths of earlier releases working, such as ``from ayder.errors import AyderError``.

``modules.py`` lists the modules that have moved, and ``names.py`` lists the names that were renamed or moved to another module.
``AliasFinder`` gives each module in those tables a ``__getattr__`` that looks up old names on demand, so an old name yields the
same object as the new one, and nothing is imported until it is needed. A name without a successor yields a ``RemovedName``.

Using an old name, or importing a module that no longer exists, emits a ``DeprecationWarning``. The tables are kept up to date,
but take no new entries for internals that first appeared in release 0.3.0 or later.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from operator import attrgetter
from types import ModuleType
from typing import Any, Final

from ayder.deprecated_imports.modules import MOVED_MODULES
from ayder.deprecated_imports.names import MOVED_NAMES, REMOVED_NAMES

_OLD_MODULES: Final = {*MOVED_MODULES, *REMOVED_NAMES, *(old_module for old_module, _ in MOVED_NAMES)}
_OLD_PACKAGES: Final = {module.rpartition(".")[0] for module in _OLD_MODULES}


# These classes do not inherit from importlib.abc, which would add 30 ms to the start-up of every command.
class AliasFinder:
    """A meta path finder for the modules in the tables. It must precede the standard finders."""

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if fullname not in _OLD_MODULES:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is None or spec.loader is None:  # a directory without a loader is only a leftover __pycache__
            spec = ModuleSpec(fullname, None, is_package=fullname in _OLD_PACKAGES)
        spec.loader = _AliasLoader(spec.loader)  # type: ignore[assignment]
        return spec


class _AliasLoader:
    """Wraps a module's real loader, which is ``None`` if the module no longer exists, and adds the old names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)  # python -m needs get_code, for example

    def create_module(self, spec: ModuleSpec) -> Any:
        return self._loader.create_module(spec) if self._loader else None

    def exec_module(self, module: ModuleType) -> None:
        if self._loader:
            assert module.__spec__ is not None
            module.__loader__ = module.__spec__.loader = self._loader
            self._loader.exec_module(module)
        else:
            _warn(module.__name__, MOVED_MODULES.get(module.__name__))
        vars(module)["__getattr__"] = partial(_resolve, module.__name__)


def _resolve(module: str, name: str) -> Any:
    """Return the object that an earlier release had as ``name`` in ``module``."""
    old_path = f"{module}.{name}"
    moved_to = MOVED_MODULES.get(module)
    if name.startswith("__"):  # the import system and tools such as inspect probe every module for these
        if moved_to and name == "__all__":
            return [public for public in vars(import_module(moved_to)) if not public.startswith("_")]
        if moved_to and name != "__path__":
            return getattr(import_module(moved_to), name)
    elif name in REMOVED_NAMES.get(module, "").split():
        _warn(old_path, None)
        return import_module("ayder.deprecated_imports.removed").RemovedName(old_path)
    elif successor := _successor(module, name):
        new_module, new_name = successor
        found = attrgetter(new_name)(import_module(new_module))  # it may be "Class.method"
        _warn(old_path, f"{new_module}.{new_name}")
        return found
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _successor(module: str, name: str) -> tuple[str, str] | None:
    """Return the current module and name for an old name, or ``None`` if the tables do not cover it."""
    for (old_module, new_module), names in MOVED_NAMES.items():
        if old_module == module:
            for entry in names.split():  # "old=new", or a single name if it is unchanged
                old_name, _, new_name = entry.partition("=")
                if old_name == name:
                    return new_module, new_name or old_name
    return (MOVED_MODULES[module], name) if module in MOVED_MODULES else None


def _warn(old_path: str, new_path: str | None) -> None:
    advice = f"it is now {new_path}" if new_path else "see `ayder docs python-api` for the public API"
    warnings.warn(f"deprecated import path {old_path}; {advice}", DeprecationWarning, stacklevel=3)
