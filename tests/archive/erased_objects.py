"""Fill a node with data to erase, and search its archive for what is left."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import trio

from ayder.archive.envelope import Envelope
from tests.support.archiving import archived
from tests.support.erasure import KEY, VALUE, fill
from tests.support.in_process import Client
from tests.support.stored_bytes import revealed

BODY: dict[str, Any] = {"keys": [KEY.decode()], "topics": "*", "stored": [{"namespace": "app", "key": KEY.decode()}]}


async def key_names(client: Client) -> list[str]:
    return [one["key"] for one in (await client.get("/kv/app?values=1"))["items"]]


async def filled(client: Client) -> int:
    """Write records and keys before and after a snapshot, and return a time at which all of them exist."""
    await fill(client)
    await client.call("PUT", f"/kv/app/{KEY.decode()}", VALUE, ok=200)
    await client.call("PUT", "/kv/app/other", b"stays", ok=200)
    await archived(client)
    await client.node.archive._uploader.upload(client.node.archive._log.cursor)
    await client.call("PUT", f"/kv/app/{KEY.decode()}", VALUE + b"-2", ok=200)
    await client.call("POST", f"/broker/topics/t/produce?partition=0&key={KEY.decode()}", VALUE, ok=200)
    await client.call("PUT", "/kv/app/later", b"stays too", ok=200)
    moment: int = client.node.broker.state.log_time_ms
    await trio.sleep(0.002)
    return moment


def left_in(archive: Path, *texts: bytes) -> list[str]:
    """Return the objects that contain any of these strings after decompression."""
    found = []
    for path in archive.rglob("*"):
        if path.is_file() and path.parent.name != "heads":  # an idle node may be writing one
            name = str(path.relative_to(archive))
            content = revealed(Envelope().decode(name, path.read_bytes()))
            found += [name] if any(text in content for text in texts) else []
    return found
