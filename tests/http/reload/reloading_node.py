"""A node whose tokens come from a settings file that the test rewrites."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import attrs

from ayder.config import launch
from ayder.config.loading import token_hash
from ayder.http.connection.listener import HttpServer
from ayder.http.serve import ServedNode
from tests.support.in_process import Client, started


@attrs.define
class Place:
    """A node with a settings file, its HTTP server and its credential reloader."""

    client: Client
    server: HttpServer
    served: ServedNode
    file: Path

    async def accept(self, *tokens: str, more: str = "", scopes: str = "*") -> None:
        self.file.write_text(settings(*tokens, scopes=scopes) + more)
        await self.served.reloader.check()


def settings(*tokens: str, scopes: str = "*") -> str:
    tables = [f'[[auth.tokens]]\nname="{one}"\nsha256="{token_hash(one)}"\nscopes=["{scopes}"]\n' for one in tokens]
    return "".join(tables)


@contextlib.asynccontextmanager
async def place(tmp_path: Path) -> AsyncIterator[Place]:
    file = tmp_path / "ayder.toml"
    file.write_text(settings("old", "other"))
    flags = {"storage.log": "memory", "http.port": "0", "storage.data_dir": str(tmp_path / "data")}
    config, _ = launch.with_token(launch.config_from_process(flags, config_path=str(file)))
    async with started(config, listen=True) as parts:
        client = parts.client.holding("old")
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        yield Place(client, parts.server, parts.served, file)
