"""The package shown in internals/plug-ins.md can be installed, and a node uses its log store and its codec."""

from __future__ import annotations

import ast
import re
import sys
import tomllib
from importlib.metadata import EntryPoint
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from ayder.config.loading import load_config
from ayder.config.plug_in_options import plug_in_options
from ayder.storage import interface
from ayder.storage.backends import log_store_backend
from tests.storage.sqlite_example import EXAMPLE
from tests.support.in_process import running
from tests.system.docs.pages import examples, text_of

PAGE = text_of("internals/plug-ins.md")
TOML = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)


@pytest.fixture(autouse=True)
def installed(monkeypatch: pytest.MonkeyPatch) -> None:
    package = ModuleType("my_package")
    for example in examples(PAGE):
        if example.language == "python":
            exec(compile(example.code, f"internals/plug-ins.md line {example.line}", "exec"), vars(package))
    monkeypatch.setitem(sys.modules, "my_package", package)
    groups = [group for text in TOML if "[project" in text for group in tomllib.loads(text)["project"]["entry-points"].items()]
    points = [EntryPoint(name, value, group) for group, named in groups for name, value in named.items()]

    def entry_points(*, group: str, name: str | None = None) -> list[Any]:
        return [point for point in points if point.group == group and name in (None, point.name)]

    monkeypatch.setattr("ayder.storage.backends.entry_points", entry_points)
    monkeypatch.setattr("importlib.metadata.entry_points", entry_points)


async def test_a_node_uses_the_example_plug_ins(tmp_path: Path) -> None:
    source = {"topic": "sales", "partition": 0, "decode": {"type": "csv", "schema_text": "name,price"}}
    async with running(storage__log="timed", storage__data_dir=tmp_path) as client:
        assert type(client.node.broker.store) is log_store_backend("timed").store
        await client.produce("sales", b"tea,3", b"nothing", b"coffee,4")
        found = await client.post("/broker/query", {"source": source, "transform": {"emit_rows": 10}})
        assert (found["rows"], found["stats"]["undecodable"]) == (
            [{"name": "tea", "price": "3"}, {"name": "coffee", "price": "4"}],
            1,
        )


def test_the_settings_on_the_page_are_valid() -> None:
    (settings,) = [text for text in TOML if "[storage.options]" in text]
    storage = load_config({}, {}, settings).storage
    assert plug_in_options(log_store_backend(storage.log).options, "storage", storage).cache_kib == 8192


def test_the_table_has_every_protocol_of_a_log_store() -> None:
    protocols = {name for name in interface.__all__ if name.endswith("LogStore")}
    assert set(re.findall(r"^\| `(\w*LogStore)` \|", PAGE, re.MULTILINE)) == protocols


def test_the_example_imports_only_public_names() -> None:
    imported = set()
    for path in EXAMPLE.glob("ayder_sqlite/*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom):
                imported |= {f"{node.module}.{alias.name}" for alias in node.names}
            elif isinstance(node, ast.Import):
                imported |= {alias.name for alias in node.names}
    ours = {name for name in imported if name.partition(".")[0] == "ayder"}
    assert set() < ours <= {f"ayder.storage.interface.{name}" for name in interface.__all__}
