"""Finds the outputs in which an erased key may be someone else's, because a topic that is not erased also writes to them.

Suppose that the queues of ``mails`` and ``invoices`` have one dead-letter topic. Erasing the key ``7`` from ``mails`` must leave
the dead letter of invoice 7. Such an output is *shared*, and ``tracing.py`` treats it like one whose rows have other keys.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from ayder.broker.queues.dead_lettering.dead_letters import TOPIC as DEAD_TOPIC
from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.topics import Topic, TopicCatalogue
from ayder.model.runs import decode_headers
from ayder.streams.continuous.record_search import Stored, find
from ayder.streams.erasing.routes import Inflow, keeps_keys

_ORIGIN_HEADERS: Final = (DEAD_TOPIC, "ayder-late-topic")


async def shared_outputs(
    catalogue: TopicCatalogue, fetcher: Fetcher, foreign: Mapping[int, Collection[Inflow]], keys: set[bytes]
) -> set[int]:
    """Return the outputs to which one of their ``foreign`` sources may have given one of the keys."""
    shared = set[int]()
    for output_id, inflows in foreign.items():
        for source_id, route in inflows:
            source = catalogue.by_id.get(source_id)
            if not keeps_keys(route) or has_lost_records(source) or await has_others(fetcher, source, keys, besides=()):
                shared.add(output_id)
                break
    return shared


def has_lost_records(topic: Topic | None) -> bool:
    return topic is None or any(partition.log_start_offset for partition in topic.partitions)


async def has_others(fetcher: Fetcher, topic: Topic | None, keys: set[bytes], *, besides: Collection[Stored]) -> bool:
    """Return whether a topic may have further records with one of the keys."""
    if topic is None:
        return False
    found = await find(fetcher, topic, keys, lambda record: record not in besides)
    return bool(found.records) or not found.is_complete


def origins_of(row: Stored) -> set[str]:
    """Return the names of the topics from which a dead letter or a late record has been copied."""
    headers = decode_headers(row.headers) if row.headers else ()
    return {value.decode(errors="replace") for name, value in headers if name in _ORIGIN_HEADERS}
