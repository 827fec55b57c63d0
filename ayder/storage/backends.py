"""Discovery of log stores by name, through the ``ayder.log_stores`` entry point group.

An entry point names a store class (``interface.LogStoreClass``). The same module must define an attrs options class whose
name ends in ``Options`` instead of ``LogStore``; its fields are settings of the ``[storage]`` section. The built-in stores
are also listed here, because a source checkout that is not installed has no entry points.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from importlib.metadata import EntryPoint, entry_points
from typing import TYPE_CHECKING, Any

import attrs

from ayder.storage.interface import LogStoreClass

if TYPE_CHECKING:
    from ayder.storage.aof import AofLogStore
    from ayder.storage.interface import MemberLogStore, SnapshotLogStore
    from ayder.storage.memory import MemoryLogStore

    # These assignments make the type checker verify the protocols that the built-in stores implement.
    _OPENED: tuple[LogStoreClass, ...] = (AofLogStore, MemoryLogStore)
    _FOR_MEMBERS: tuple[type[MemberLogStore], ...] = (AofLogStore, MemoryLogStore)
    _WITH_SNAPSHOTS: type[SnapshotLogStore] = AofLogStore

GROUP = "ayder.log_stores"
_BUILT_IN = {"aof": "ayder.storage.aof:AofLogStore", "memory": "ayder.storage.memory:MemoryLogStore"}


@attrs.frozen
class LogStoreBackend:
    store: LogStoreClass
    options: type[Any]

    def make_options(self, settings: Mapping[str, Any]) -> Any:
        """Build the store's options from ``settings``, ignoring settings that the store does not define."""
        names = {field.name for field in attrs.fields(self.options)}
        return self.options(**{name: value for name, value in settings.items() if name in names})


def _entry_points() -> dict[str, EntryPoint]:
    built_in = {name: EntryPoint(name, value, GROUP) for name, value in _BUILT_IN.items()}
    return built_in | {point.name: point for point in entry_points(group=GROUP)}


def log_store_names() -> list[str]:
    return sorted(_entry_points())


def log_store_backend(name: str) -> LogStoreBackend:
    """Return the log store called ``name``. Raises ``LookupError``, listing the available names, if there is none."""
    point = _entry_points().get(name)
    if point is None:
        raise LookupError(f"there is no log store {name!r}; the available stores are {', '.join(log_store_names())}")
    store = point.load()
    options = getattr(import_module(store.__module__), store.__name__.removesuffix("LogStore") + "Options")
    return LogStoreBackend(store, options)
