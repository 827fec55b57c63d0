"""Stores the replicated state of queues (``queues.py``) in a checkpoint, and restores it.

An *image* is the form in which state is stored. Building one for all queues would block the event loop, so a checkpoint takes a
*snapshot* instead: a copy-on-write copy, which a worker thread encodes in the format of a ``QueuesImage``::

    data = b"".join(QueuesSnapshot(table).pieces())
    restored = queues_of(msgspec.msgpack.decode(data, type=QueuesImage))
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from ayder.broker.state.containers import ARRAY, MAP
from ayder.broker.state.in_flight import InFlightImage, InFlightRecords, RowGroup
from ayder.broker.state.queues import BY_KEY, Queue, QueueTable
from ayder.model.commands import QueueFilter, QueueLimits, QueuePatternFilter, QueueSettings

_encode = msgspec.msgpack.Encoder().encode


class QueueImage(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    """A queue as stored in a checkpoint."""

    queue_id: int
    topic_id: int
    group: str
    settings: QueueSettings
    dead: int
    removed: int
    in_flight: dict[int, InFlightImage]
    growths: list[list[int]] = []
    """See ``Queue.growths``. Release 0.2.0 ignores this field, which is safe because applying the log never depends on it."""
    is_paused: bool = False
    """Written only if true. Older releases never see it, because a queue can be paused only once all nodes run 0.4.0."""
    limits: QueueLimits | None = None
    filter: QueueFilter | None = None
    """This field and the previous one need feature level 5, and are written only if either is set."""
    is_pattern_filter: bool = False
    """Whether ``filter`` is a ``QueuePatternFilter``. Written only if true, which needs feature level 10."""


class QueuesImage(msgspec.Struct, array_like=True, frozen=True):
    """All queues and their counters, as stored in a checkpoint."""

    next_id: int = 1
    last_lease: int = 0
    queues: list[QueueImage] = []


def queues_of(image: QueuesImage) -> QueueTable:
    """Restore all queues from a checkpoint."""
    table = QueueTable(next_id=image.next_id, last_lease=image.last_lease)
    for saved in image.queues:
        keyed = saved.settings.order == BY_KEY
        queue = Queue(
            queue_id=saved.queue_id,
            topic_id=saved.topic_id,
            group=saved.group,
            settings=saved.settings,
            dead=saved.dead,
            removed=saved.removed,
            in_flight={uid: InFlightRecords.of(records, keyed=keyed) for uid, records in saved.in_flight.items()},
            growths=list(saved.growths),
            is_paused=saved.is_paused,
            limits=saved.limits,
            filter=_filter_of(saved),
        )
        table.add(queue)
    return table


def _filter_of(saved: QueueImage) -> QueueFilter | None:
    if saved.filter is not None and saved.is_pattern_filter:
        return QueuePatternFilter(saved.filter.key_prefix, saved.filter.header)
    return saved.filter


class _PartitionSnapshot(msgspec.Struct):
    """The fields of one ``InFlightImage``, in the order in which they are encoded."""

    uid: int
    leading_fields: tuple[int, int, str]
    row_groups: list[RowGroup]
    optional_fields: tuple[list[int], list[int], object] | None
    """The cancelled offsets, the offsets whose delay was ended, and the failure reasons; ``None`` if all are empty."""


class _QueueSnapshot(msgspec.Struct):
    """The fields of one ``QueueImage``, in the order in which they are encoded."""

    leading_fields: tuple[object, ...]
    partitions: list[_PartitionSnapshot]
    optional_fields: tuple[object, ...]


class QueuesSnapshot:
    """All queues at one log index. A worker thread can encode it while the queues change, because it is copy-on-write."""

    __slots__ = ("_last_lease", "_next_id", "_queues")

    def __init__(self, table: QueueTable) -> None:
        self._next_id = table.next_id
        self._last_lease = table.last_lease
        self._queues = [_snapshot_queue(queue) for queue in table.by_id.values()]

    def __bool__(self) -> bool:
        """Return whether any queue has ever existed."""
        return self._next_id != 1 or self._last_lease != 0

    def pieces(self) -> Iterator[bytes]:
        """Yield the encoded ``QueuesImage`` in small pieces, so that the encoding thread can pause between them.

        MessagePack encodes each of the image structs as an array of its fields. An array or a map begins with its length.
        """
        yield ARRAY.head(3) + _encode(self._next_id) + _encode(self._last_lease) + ARRAY.head(len(self._queues))
        for queue in self._queues:
            field_count = len(queue.leading_fields) + 1 + len(queue.optional_fields)  # the 1 is ``in_flight``
            yield ARRAY.head(field_count) + _encode_each(queue.leading_fields) + MAP.head(len(queue.partitions))
            for partition in queue.partitions:
                yield from _partition_pieces(partition)
            yield from map(_encode, queue.optional_fields)


def _snapshot_queue(queue: Queue) -> _QueueSnapshot:
    partitions = []
    for uid, records in queue.in_flight.items():
        counters = (records.frontier, records.leased, records.owner)
        optional_fields = None
        if records.cancelled or records.expedited or records.failures:
            optional_fields = (list(records.cancelled), list(records.expedited), records.failures.copy())
        partitions.append(_PartitionSnapshot(uid, counters, records.share(), optional_fields))

    leading_fields = (queue.queue_id, queue.topic_id, queue.group, queue.settings, queue.dead, queue.removed)
    return _QueueSnapshot(leading_fields, partitions, _optional_fields(queue))


def _optional_fields(queue: Queue) -> tuple[object, ...]:
    """Return the ``QueueImage`` fields after ``in_flight``. Trailing defaults are omitted, for the sake of older releases."""
    if isinstance(queue.filter, QueuePatternFilter):
        return (queue.growths.copy(), queue.is_paused, queue.limits, queue.filter, True)
    if queue.limits is not None or queue.filter is not None:
        return (queue.growths.copy(), queue.is_paused, queue.limits, queue.filter)
    if queue.is_paused:
        return (queue.growths.copy(), queue.is_paused)
    if queue.growths:
        return (queue.growths.copy(),)
    return ()


def _partition_pieces(partition: _PartitionSnapshot) -> Iterator[bytes]:
    """Yield one entry of ``QueueImage.in_flight``: a partition's uid, and its ``InFlightImage``."""
    field_count = 4 if partition.optional_fields is None else 7
    leading = ARRAY.head(field_count) + _encode_each(partition.leading_fields)
    yield _encode(partition.uid) + leading + ARRAY.head(len(partition.row_groups))
    for rows in partition.row_groups:
        yield _encode([column.tobytes() for column in rows.columns()])
    if partition.optional_fields is not None:
        cancelled, expedited, failures = partition.optional_fields
        yield _encode(sorted(cancelled))
        yield _encode(sorted(expedited))
        yield _encode(failures)


def _encode_each(fields: Sequence[object]) -> bytes:
    return b"".join(map(_encode, fields))
