"""The package shown in internals/plug-ins.md can be installed, and a node uses its log store and its codec."""

from __future__ import annotations

import sys
import tomllib
from importlib.metadata import EntryPoint
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from ayder.storage.backends import log_store_backend
from tests.support.in_process import running
from tests.system.docs.pages import examples, text_of

PAGE = text_of("internals/plug-ins.md")


@pytest.fixture(autouse=True)
def installed(monkeypatch: pytest.MonkeyPatch) -> None:
    package = ModuleType("my_package")
    for example in examples(PAGE):
        exec(compile(example.code, f"internals/plug-ins.md line {example.line}", "exec"), vars(package))
    monkeypatch.setitem(sys.modules, "my_package", package)
    groups = tomllib.loads(PAGE.partition("```toml\n")[2].partition("```")[0])["project"]["entry-points"]
    points = [EntryPoint(name, value, group) for group, named in groups.items() for name, value in named.items()]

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
