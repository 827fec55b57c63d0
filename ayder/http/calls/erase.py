"""Handlers of erasures: erase all records with certain keys, and ask how far that is.

Owns: the requests and replies of these calls. Must not know: how records are hidden (``broker/erased_records.py``) or leave the
files (``broker/eraser.py``).

Source: docs/http/erase.md.
"""

from __future__ import annotations

from binascii import Error as Base64Error
from binascii import a2b_base64
from collections import defaultdict
from contextlib import suppress
from typing import Annotated, Final, Literal

import msgspec
import trio

from ayder.broker.rocket_topics import ROCKET
from ayder.http.context import Context, linearizable, require_ready
from ayder.http.messages import Answer, Request, Response, Work, json_response
from ayder.http.params import Query, decode_json, invalid
from ayder.http.router import Route, Scope
from ayder.kv.backend import KvDamaged
from ayder.kv.command_waiter import CommandWaiter
from ayder.model.entries import LogIndex
from ayder.model.erasing import Erasure
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import topic_of
from ayder.streams.continuous.outputs import keys_of_rows, output_topics

__all__ = ["ROUTES", "EraseBody"]

_MOST_KEYS: Final = 100
_EXPIRY_LOOK_S, _EXPIRY_LOOKS = 0.05, 100
_ARCHIVE_HOURS: Final = 24
"""So long it may take to write a large archive anew."""


class StoredKey(msgspec.Struct, forbid_unknown_fields=True):
    """A key of the key-value store."""

    namespace: str
    key: str


class EraseBody(msgspec.Struct, forbid_unknown_fields=True):
    """``POST /broker/erase``: keys of records, with their topics (``"*"``: every topic); and keys of the key-value store."""

    keys: Annotated[list[Annotated[str, msgspec.Meta(min_length=1)]], msgspec.Meta(max_length=_MOST_KEYS)] = []
    topics: Literal["*"] | list[str] = []
    stored: Annotated[list[StoredKey], msgspec.Meta(max_length=_MOST_KEYS)] = []


_decode = msgspec.json.Decoder(EraseBody).decode


def erase(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """``POST /broker/erase``: from the answer on nobody sees the records; then they leave the files."""
    require_ready(context)
    body: EraseBody = decode_json(_decode, request.body)
    if bool(body.keys) != bool(body.topics) or not (body.keys or body.stored):
        raise invalid("keys", 'and topics go together ("*" is every topic); for keys of the key-value store name them in stored')
    as_bytes = _from_base64 if Query(request.query).text("encoding", choices=("b64",)) == "b64" else str.encode
    keys, stored = [as_bytes(key) for key in body.keys], [(one.namespace, as_bytes(one.key)) for one in body.stored]
    topic_ids = _topics(context, body.topics)
    keys += keys_of_rows(context.broker.state, topic_ids, keys)
    for namespace, key in stored:
        context.kv.stored_key(namespace, key)  # refuses what cannot be one

    context.node.eraser.prepare()

    async def run() -> Response:
        deleted = {context.kv.stored_key(*one): await _delete(context, *one) for one in stored}
        return json_response(_facts(context, await context.node.eraser.begin(keys, topic_ids, deleted=deleted)))

    return Work(run)


async def _delete(context: Context, namespace: str, key: bytes) -> LogIndex:
    """Returns the entry that did it."""
    broker = context.broker
    waiter = CommandWaiter(broker.clock_ns() + broker.config.http.default_produce_timeout_ms * 1_000_000)
    context.kv.delete(namespace, key, waiter)
    result, index = await waiter.result()
    if not result.deleted:  # a key that has expired counts as absent, and is there until the next expiry command
        stored = context.kv.stored_key(namespace, key)
        with suppress(KvDamaged):
            for _ in range(_EXPIRY_LOOKS):
                if broker.state.kv.recall(stored) is None:
                    break
                await trio.sleep(_EXPIRY_LOOK_S)
    return index


def _from_base64(key: str) -> bytes:
    try:
        return a2b_base64(key, strict_mode=True)
    except (Base64Error, ValueError) as error:
        raise invalid("encoding", f"b64: the keys must be base64: {error}") from error


def _topics(context: Context, names: str | list[str]) -> list[int]:
    """The ids of the topics. Raises ``AyderError`` for one that does not exist or is in memory only.

    Every topic: those too that were deleted, for the archive still has their records.
    """
    if isinstance(names, str):
        catalogue = context.broker.state.catalogue
        rockets = {topic.topic_id for topic in catalogue.by_id.values() if topic.storage == ROCKET}
        return [topic_id for topic_id in range(1, catalogue.next_topic_id) if topic_id not in rockets]
    topics = [context.broker.topic(name) for name in names]
    for topic in topics:
        if topic.storage == ROCKET:
            text = f"{topic.name!r} is a rocket topic: its records are in memory only, so delete the topic or its records"
            raise AyderError(ErrorCode.NOT_SUPPORTED, text, topic=topic.name)
    return _with_fed_topics(context, [topic.topic_id for topic in topics])


def _with_fed_topics(context: Context, topic_ids: list[int]) -> list[int]:
    """The same topics, those that take their dead letters, and those that continuous queries write from them."""
    state, found, seen = context.broker.state, list(dict.fromkeys(topic_ids)), set(topic_ids)
    feeds = defaultdict[int, list[str]](list)
    letters = ((queue.topic_id, queue.settings.dead_letter) for queue in state.queues.by_id.values())
    for topic_id, name in (*letters, *output_topics(state)):
        feeds[topic_id].append(name)
    for topic_id in found:  # it grows
        for name in feeds[topic_id]:
            fed = state.catalogue.by_name.get(name)
            if fed is not None and fed.topic_id not in seen:
                seen.add(fed.topic_id)
                found.append(fed.topic_id)
    return found


def progress(context: Context, _request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """``GET /broker/erase/{id}``: which members have nothing left of it."""

    def look() -> Response:
        number = int(parameters[0]) if parameters[0].isdigit() and len(parameters[0]) < 20 else 0
        for erasure in context.broker.state.erasures.known:
            if erasure.index == number:
                return json_response(_facts(context, erasure))
        raise AyderError(ErrorCode.ERASURE_NOT_FOUND, "there is no such erasure, or it was done long ago")

    return linearizable(context, look)


def _facts(context: Context, erasure: Erasure) -> dict[str, object]:
    catalogue, archive = context.broker.state.catalogue, context.node.archive
    members = {name: index >= erasure.index for name, index in context.node.eraser.reached().items()}
    topic_ids = dict.fromkeys(map(topic_of, erasure.ends))
    return {
        "ok": True,
        "id": erasure.index,
        "since_ms": context.broker.state.timestamps.timestamp_of(erasure.log_time_ms),
        "topics": [topic.name for topic_id in topic_ids if (topic := catalogue.by_id.get(topic_id)) is not None],
        "done": all(members.values()),
        "members": members,
        "archive_hours": None if archive is None else _ARCHIVE_HOURS,
        "archive_done": None if archive is None else archive.has_erased(erasure.index),
    }


ROUTES = (
    Route("POST", "/broker/erase", erase, Scope("admin"), summary="Erase records by key"),
    Route("GET", "/broker/erase/{id}", progress, Scope("admin"), summary="How far an erasure is"),
)
