"""Defines the *plain* produce requests: those that need no further checks by the node's ordinary handler.

Two fast paths take only plain requests: frontend processes (``http/frontends``), and the coalescer (``http/coalescing``), which
handles many similar requests at once. Each list here names what is known to be harmless, so a request that uses a new parameter
or topic option goes to the ordinary handler until it is added.

A topic's schema and size limit are left to the callers, which both check them. The coalescer also takes every storage, write
mode, ack level and delay, whereas a frontend takes only the defaults.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import attrs

from ayder.broker.broker import Broker
from ayder.broker.state.topics import Topic
from ayder.config.settings import Config
from ayder.http.handlers.produce.parameters import BATCH_KEY, DELAY_MS, DELIVERY_TIME, FORMAT, IDEMPOTENCY_KEY, KEY, PARTITION
from ayder.http.handlers.produce.routes import produce, produce_ndjson
from ayder.http.messages import Request
from ayder.http.middleware.unrecognised import CONDITION_HEADERS, KnownParameters
from ayder.http.parsing.shared_parameters import ACK, RECEIPT

_WRITE_PARAMETERS: Final = (PARTITION, IDEMPOTENCY_KEY, ACK, RECEIPT)
_PARAMETERS: Final[dict[Callable[..., Any], KnownParameters]] = {
    produce: KnownParameters((*_WRITE_PARAMETERS, KEY, DELAY_MS, DELIVERY_TIME)),
    produce_ndjson: KnownParameters((*_WRITE_PARAMETERS, BATCH_KEY, FORMAT)),
}

# The fields of ``Topic`` that the fast paths handle themselves, and those that do not affect producing.
_CHECKED_FIELDS: Final = ("storage", "write_mode", "schema", "growths", "partitions", "retention", "partition_retention")
_HARMLESS_FIELDS: Final = (
    "topic_id", "name", "created_index", "keep_unfinished", "idempotency_window_entries", "idempotency_window_ms", "_log_starts",
)  # fmt: skip


def unlisted_options(topic_type: type[Topic]) -> tuple[tuple[str, object], ...]:
    """Return the name and default of each field that this module does not know. A plain topic leaves them at the default."""
    listed = _CHECKED_FIELDS + _HARMLESS_FIELDS
    return tuple((field.name, field.default) for field in attrs.fields(topic_type) if field.name not in listed)


_UNLISTED_OPTIONS: Final = unlisted_options(Topic)


def has_unlisted_option(topic: Topic) -> bool:
    """Return whether a topic has an option that may affect producing, apart from the ``_CHECKED_FIELDS``."""
    for name, default in _UNLISTED_OPTIONS:  # noqa: SIM110  a generator is slower
        if getattr(topic, name) != default:
            return True
    return False


def is_plain_topic(topic: Topic, config: Config) -> bool:
    """Return whether a topic is durable, is acknowledged by a majority, and has no option that may affect producing."""
    write_mode = topic.write_mode or config.cluster.write_mode
    return topic.storage == "sealed" and write_mode == "sync-majority" and not has_unlisted_option(topic)


def has_grown(topic: Topic, broker: Broker) -> bool:
    """Return whether partitions were added. A frontend then cannot place a request that has an idempotency key."""
    return bool(topic.growths) or topic.topic_id in broker.proposer.pauses.active


def has_plain_parameters(handler: Callable[..., Any], query: bytes) -> bool:
    """Return whether a query has only listed parameters. A frontend also needs its ``AckOptions`` to be ``plain``."""
    return _PARAMETERS[handler].is_ordinary(query) is not None


def has_plain_headers(request: Request) -> bool:
    """Return whether the response needs no CORS headers, and the request has no precondition.

    ``AccessCache`` leaves out all other unusual headers.
    """
    return all(request.header(name) is None for name in (b"origin", *CONDITION_HEADERS))
