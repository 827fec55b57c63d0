"""Remembers which topics hold rows that were made from another topic's records, so that an erasure can follow them.

A pipeline runs in a client, and a continuous query can be deleted, but their output stays. Each link is an internal KV key.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.proposer import Proposer
from ayder.kv.commands import ANY_VERSION, encode_put, namespace_prefix
from ayder.kv.state_machine import KvStateMachine
from ayder.model.commands import KV_PUT

_PREFIX: Final = namespace_prefix("_lineage")
_LINK: Final = struct.Struct(">QQ")

Link = tuple[int, int]
"""The ids of a source topic and of an output topic."""


def unknown_links(store: KvStateMachine, links: Iterable[Link]) -> list[Link]:
    return [link for link in links if store.get(_PREFIX + _LINK.pack(*link)) is None]


async def remember(proposer: Proposer, links: Iterable[Link], purpose: Purpose = Purpose.DATA) -> None:
    for link in links:
        await proposer.execute_encoded(KV_PUT, encode_put(_PREFIX + _LINK.pack(*link), b"", ANY_VERSION, 0), purpose=purpose)


def known_links(store: KvStateMachine) -> Iterator[Link]:
    after: bytes | None = b""
    while after is not None:
        page = store.page(_PREFIX, after, 1000, 1 << 20)
        yield from (_LINK.unpack(entry.key.removeprefix(_PREFIX)) for entry in page.entries)
        after = page.next_after
