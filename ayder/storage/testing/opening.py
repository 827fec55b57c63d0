"""Opens the log store under test."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, ClassVar

import attrs
import pytest

from ayder.config.settings import StorageConfig
from ayder.storage.backends import LogStoreBackend
from ayder.storage.capabilities import missing_names
from ayder.storage.interface import LogStore, LogStoreClass

Opener = Callable[..., Any]
"""Opens the test's log. Its keyword arguments are settings of ``[storage]``, or arguments of ``LogStoreClass.open``."""

_SMALL_SEGMENTS = {"segment_bytes": 600, "segment_blocks": 1000, "preallocate_bytes": 1024, "reserve_bytes": 512}
_STANDALONE = {"monotonic_ns": lambda: 0, "node_id": "n", "cluster_id": "0" * 32, "incarnation": 0}


class LogStoreFixtures:
    store_class: LogStoreClass
    options: ClassVar[Mapping[str, Any]] = {}
    """The store's own settings, as in ``[storage.options]``."""

    def open(self, path: Path, settings: Mapping[str, Any], **arguments: Any) -> LogStore:
        """Open the log at ``path``. Override this if the store needs more than a node gives it."""
        options = LogStoreBackend.of(self.store_class).make_options({**settings, **self.options})
        return self.store_class.open(path, options, **arguments)

    @pytest.fixture
    def data_directory(self, tmp_path: Path) -> Path:
        (tmp_path / "data").mkdir()
        return tmp_path / "data"

    @pytest.fixture
    def open_store(self, data_directory: Path) -> Iterator[Opener]:
        def open_store(**given: Any) -> LogStore:
            settings = attrs.asdict(StorageConfig(data_dir=str(data_directory))) | _SMALL_SEGMENTS
            settings |= {name: value for name, value in given.items() if name in settings}
            arguments = _STANDALONE | {name: value for name, value in given.items() if name not in settings}
            store = self.open(data_directory / "log", settings, **arguments)
            opened.callback(store.close)
            return store

        with ExitStack() as opened:
            yield open_store

    @pytest.fixture
    def store(self, open_store: Opener) -> Any:
        return open_store()


def skip_unless(store: object, protocol: type[Any]) -> None:
    """Skip a test of an optional protocol that the store does not implement."""
    if missing := missing_names(store, protocol):
        pytest.skip(f"the store is no {protocol.__name__}, because it lacks {', '.join(missing)}")


def kill(store: Any, directory: Path) -> None:
    """Close a log store or KV backend, and undo whatever that wrote to ``directory``, as if the process had been killed."""
    before = shutil.copytree(directory, directory.with_name("before-closing"))
    store.close()
    shutil.rmtree(directory)
    before.rename(directory)
