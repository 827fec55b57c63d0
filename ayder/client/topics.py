"""Topics: sending records, reading them, making and deleting topics.

Owns: which form of the produce call a record needs. Must not know: how calls are repeated.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ayder.client.batches import batch_call
from ayder.client.plans import Pages, Plan, Reply, W, call, pages
from ayder.client.producer import Producer
from ayder.client.reading import Options, Reader, Start, from_parameter
from ayder.client.records import Data, Message, Record, as_bytes, key_bytes
from ayder.client.rules import Call, json_of
from ayder.client.session import Resource, Session, path_segment

__all__ = ["Receipt", "Topic"]

_PARAMETER_BYTES = 1024
"""A longer key could make the request line too long."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """Where records were stored."""

    partition: int
    offset: int
    """Of the first record."""
    duplicate: bool
    """Whether an earlier request with this idempotency key had stored them."""
    count: int = 1


class Topic(Resource[W]):
    """A topic of a client. ``client.topic(name)`` makes one; nothing is sent for that."""

    def __init__(self, session: Session, name: str) -> None:
        super().__init__(session)
        self.name = name
        self._path = f"/broker/topics/{path_segment(name)}"

    @call
    def send(
        self,
        value: Data,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str] | None = None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        idempotency_key: str | None = None,
        ack: str | None = None,
        timeout: float | None = None,
    ) -> Plan[Receipt]:
        """Store one record and wait until it is durable. Repeated as needed, and stored once.

        Your own ``idempotency_key`` makes that true over restarts of your program too.
        """
        request_key = idempotency_key or self._session.new_key()
        raw_key = None if key is None else key_bytes(key) or None
        if headers or timestamp_ms is not None or (raw_key and not _fits_a_parameter(raw_key)):
            message = Message(value, key, headers, partition, timestamp_ms)
            return self._session.policy.execute(
                batch_call(self._path, message.line(), request_key, _receipt, ack=ack, timeout=timeout)
            )
        parameters = {"partition": partition, "key": raw_key, "ack": ack}
        produce = Call(
            "POST",
            f"{self._path}/produce",
            _receipt,
            parameters,
            as_bytes(value),
            {"idempotency-key": request_key},
            timeout=timeout,
        )
        return self._session.policy.execute(produce)

    @call
    def send_batch(
        self,
        messages: Iterable[Message | Data],
        *,
        partition: int | None = None,
        idempotency_key: str | None = None,
        ack: str | None = None,
        timeout: float | None = None,
    ) -> Plan[Sequence[Receipt]]:
        """Store up to 10,000 records, all or none; a receipt for each partition. ``producer`` makes batches by itself."""
        lines = b"\n".join(one.line() if isinstance(one, Message) else Message(one).line() for one in messages)
        request_key = idempotency_key or self._session.new_key()
        batch = batch_call(self._path, lines, request_key, _receipts, partition=partition, ack=ack, timeout=timeout)
        return self._session.policy.execute(batch)

    def producer(self, *, linger: float = 0.0) -> Producer[W]:
        """For many records: ``with topic.producer() as producer: producer.send(…)`` sends them in batches in the background.

        ``linger`` is how many seconds a record may wait for others, for larger batches.
        """
        return Producer(self._session, self._path, linger)

    @pages
    def read(
        self,
        start: Start = "earliest",
        *,
        follow: bool = False,
        limit: int | None = None,
        partition: int | Sequence[int] | None = None,
    ) -> Pages[Record]:
        """The records from ``start`` to the present end; with ``follow`` it waits there and goes on.

        ``start`` is an offset, ``-10`` for the last ten, ``"earliest"``, ``"latest"``, a ``datetime``, or a ``timedelta`` for how
        long ago. Records of a partition come in the order of their offsets, those of several about by time.
        """
        partitions = [partition] if isinstance(partition, int) else partition
        options = Options(from_parameter(start, self._session.now()), follow, limit, partitions)
        return Reader(self._session.policy, self.name, Record, options)

    @call
    def create(
        self,
        partitions: int | None = None,
        *,
        retention: Mapping[str, int] | None = None,
        storage: str | None = None,
        write_mode: str | None = None,
        schema: Mapping[str, object] | None = None,
    ) -> Plan[bool]:
        """Make the topic; ``False`` if it was there. docs/http/topics.md explains the settings."""
        settings = {"retention": retention, "storage": storage, "write_mode": write_mode, "schema": schema}
        given = {name: value for name, value in {"partitions": partitions, **settings}.items() if value is not None}
        body = as_bytes({"name": self.name, **given})
        return self._session.policy.execute(
            Call("POST", "/broker/topics", lambda reply: bool(json_of(reply)["created"]), body=body)
        )

    @call
    def info(self) -> Plan[Mapping[str, Any]]:
        """Partitions with their bounds, settings, size."""
        return self._session.policy.execute(Call("GET", self._path, json_of, changes=False))

    @call
    def delete(self) -> Plan[None]:
        """Delete the topic with all its records."""
        return self._session.policy.execute(Call("DELETE", self._path, lambda _reply: None))


def _fits_a_parameter(key: bytes) -> bool:
    try:
        return len(key.decode()) <= _PARAMETER_BYTES
    except UnicodeDecodeError:
        return False


def _receipt(reply: Reply) -> Receipt:
    fields = json_of(reply)
    return Receipt(
        fields["partition"], fields.get("offset", fields.get("first_offset")), fields["duplicate"], fields.get("count", 1)
    )


def _receipts(reply: Reply) -> Sequence[Receipt]:
    fields = json_of(reply)
    return [
        Receipt(one["partition"], one["first_offset"], one["duplicate"], one["count"]) for one in fields.get("results", [fields])
    ]
