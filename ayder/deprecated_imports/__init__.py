"""Keeps the import paths of earlier releases working, such as ``from ayder.errors import AyderError``.

``modules.py`` lists the modules that have moved, and ``names.py`` lists the names that were renamed or moved to another module.
``AliasFinder`` gives each module in those tables a ``__getattr__`` that looks up old names on demand, so an old name yields the
same object as the new one, and nothing is imported until it is needed. A name without a successor yields a ``RemovedName``.
"""

from __future__ import annotations

from collections.abc import Sequence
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
        vars(module)["__getattr__"] = lambda name: _resolve(module.__name__, name)


def _resolve(module: str, name: str) -> Any:
    """Return the object that an earlier release had as ``name`` in ``module``."""
    # Every ``from module import ...`` looks for ``__path__``, which is not in the table.
    for (old_module, new_module), names in MOVED_NAMES.items() if name != "__path__" else ():
        if old_module != module:
            continue
        for entry in names.split():  # "old=new", or a single name if it is unchanged
            old_name, _, new_name = entry.partition("=")
            if old_name == name:
                return attrgetter(new_name or old_name)(import_module(new_module))  # it may be "Class.method"
    if name in REMOVED_NAMES.get(module, "").split():
        return import_module("ayder.deprecated_imports.removed").RemovedName(f"{module}.{name}")
    if module in MOVED_MODULES and name == "__all__":
        return [public for public in vars(import_module(MOVED_MODULES[module])) if not public.startswith("_")]
    if module in MOVED_MODULES and name != "__path__":
        return getattr(import_module(MOVED_MODULES[module]), name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")
