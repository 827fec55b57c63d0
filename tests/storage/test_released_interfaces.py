"""A plug-in that was written for an earlier release finds every public name that it may use, inherit or override."""

import importlib
import json
import subprocess
import sys

import pytest

from ayder.storage.aof import AofLogStore
from ayder.storage.capabilities import skips_by_key
from ayder.storage.interface import KvBackend
from tests.support.lives import node_on_disk
from tests.support.releases import COMMITS, ROOT, released_source
from tests.support.waiting import HANG_S

PUBLIC_NAMES = {
    "ayder.storage.interface": None,
    "ayder.storage.testing": ["LogStoreTests", "KvBackendTests"],
    "ayder.storage.aof": ["AofLogStore", "AofOptions"],
    "ayder.schemas.errors": ["SchemaRefused", "Undecodable"],
    "ayder.model.errors": ["AyderError", "CorruptLog", "StoragePoisoned"],
    "ayder.model.entries": ["EntryKind", "HardState", "LogEntry", "Placement"],
}
"""The table for plug-ins in ``docs/reference/python-api.md``. ``None`` stands for the whole module."""
SET_ON_INSTANCES = {"ayder.storage.aof:AofLogStore.reserve"}
"""These were properties, and are now set by the constructor."""

LIST_NAMES = """
import importlib, json, sys

found = []
for module_name, names in json.loads(sys.argv[1]).items():
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError:  # a later release added it
        continue
    assert module.__file__.startswith(sys.argv[2]), module.__file__
    defined = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module_name]
    for name in names or getattr(module, "__all__", defined):
        if name.startswith("_") or not hasattr(module, name):
            continue
        found.append(f"{module_name}:{name}")
        if isinstance(value := getattr(module, name), type):
            members = {*dir(value), *getattr(value, "__annotations__", ())}
            found += [f"{module_name}:{name}.{member}" for member in members if not member.startswith(("_", "test_"))]
print(json.dumps(found))
"""


def resolves(path):
    module_name, _, qualified_name = path.partition(":")
    name, _, member = qualified_name.partition(".")
    module = importlib.import_module(module_name)
    if not hasattr(module, name):
        return False
    value = getattr(module, name)
    return not member or hasattr(value, member) or member in getattr(value, "__annotations__", ())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:deprecated import path:DeprecationWarning")
@pytest.mark.parametrize("release", COMMITS)
def test_every_public_name_of_a_release_resolves(release, tmp_path):
    source = released_source(release, tmp_path, with_bytecode=False)
    command = [sys.executable, "-c", LIST_NAMES, json.dumps(PUBLIC_NAMES), str(source.resolve())]
    done = subprocess.run(command, cwd=source, stdout=subprocess.PIPE, timeout=HANG_S, check=True)
    released = set(json.loads(done.stdout)) - SET_ON_INSTANCES
    assert "ayder.storage.interface:LogStore.append" in released
    assert sorted(path for path in released if not resolves(path)) == []


def test_a_kv_backend_can_pass_moved_to_on_to_its_base_class():
    class Backend(KvBackend):
        def moved_to(self, directory):
            super().moved_to(directory)
            self.directory = directory

    backend = Backend()
    backend.moved_to("elsewhere")
    assert backend.directory == "elsewhere"


TYPED_BACKENDS = """
from typing_extensions import override
from ayder.storage.interface import KvBackend
from ayder_sqlite.kv import SqliteKv

def without_the_method(backend: SqliteKv) -> KvBackend:
    return backend

class Inheriting(SqliteKv, KvBackend):
    pass

def is_not_abstract() -> type[KvBackend]:
    return Inheriting

class Overriding(SqliteKv, KvBackend):
    @override
    def moved_to(self, directory: str) -> None:
        super().moved_to(directory)

incomplete: KvBackend = object()
"""


@pytest.mark.slow
def test_a_type_checker_allows_moved_to_and_does_not_require_it(monkeypatch):
    monkeypatch.setenv("MYPYPATH", str(ROOT / "examples" / "sqlite"))
    flags = ["--config-file=", "--strict", "--follow-imports=silent", "--no-error-summary"]
    command = [sys.executable, "-m", "mypy", *flags, "-c", TYPED_BACKENDS]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    error_lines = [int(line.split(":")[1]) for line in done.stdout.splitlines() if "error:" in line]
    assert error_lines == [len(TYPED_BACKENDS.splitlines())], done.stdout + done.stderr


async def test_the_built_in_store_is_asked_to_skip_records_only_if_a_subclass_overrides_that(tmp_path, monkeypatch):
    async with node_on_disk(tmp_path) as client:
        store = client.node.broker.store
        assert not skips_by_key(store)
        inherited = store.next_candidates
        assert inherited(1 << 16, 5, b"key").offsets == range(5, sys.maxsize)
        monkeypatch.setattr(AofLogStore, "next_candidates", lambda _, *arguments: inherited(*arguments))
        assert skips_by_key(store)
