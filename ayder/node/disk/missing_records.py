"""Finds the records that a checkpoint retains but no segment holds. Everything here blocks.

``storage/segments/gaps.py`` explains how such a *gap* arises, and marks the segment before it as damaged.
Retention leaves gaps too, and does not wait for a checkpoint. So the deletions in later log entries are taken into account.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from ayder.broker.state.topics import TopicCatalogue
from ayder.model.commands import Command, DeleteTopic, Guard, StreamStep, TrimPartitions, decode_block
from ayder.model.entries import EntryKind, LogEntry, LogIndex
from ayder.model.errors import CorruptLog
from ayder.model.records import RecordRange, topic_of
from ayder.storage.segments.gaps import mark_segments_before_gaps
from ayder.storage.segments.sealed import SealedSegment


def mark_gaps(
    segments: Sequence[SealedSegment], index: LogIndex, catalogue: TopicCatalogue, later: Iterable[list[LogEntry]] = ()
) -> dict[SealedSegment, list[RecordRange]]:
    """Mark each segment after which retained records are missing as damaged, and return those records.

    ``catalogue`` has the topics of the checkpoint at ``index``. ``later`` yields the log entries after it, and is read only if
    there is a gap.
    """
    partitions = (partition for _, partition in catalogue.partitions())
    retained = [RecordRange(partition.uid, partition.log_start_offset, partition.next_offset) for partition in partitions]
    return mark_segments_before_gaps(segments, index, retained, lambda missing: still_retained(missing, catalogue, later))


def still_retained(
    ranges: Sequence[RecordRange], catalogue: TopicCatalogue, later: Iterable[list[LogEntry]]
) -> list[RecordRange]:
    """Return the parts of ``ranges`` that are still retained once the ``later`` entries have been applied to ``catalogue``."""
    log_starts = {partition.uid: partition.log_start_offset for _, partition in catalogue.partitions()}
    deleted = set()
    with suppress(CorruptLog):  # whatever replays the entries reports this
        for command in _unconditional_commands(later):
            if isinstance(command, DeleteTopic):
                deleted.add(command.name)
            elif isinstance(command, TrimPartitions):
                for trim in command.trims:
                    log_starts[trim.uid] = max(trim.log_start_offset, log_starts.get(trim.uid, 0))
    topic_ids = {topic_id for topic_id, topic in catalogue.by_id.items() if topic.name not in deleted}
    trimmed = (RecordRange(uid, max(first, log_starts[uid]), stop) for uid, first, stop in ranges if topic_of(uid) in topic_ids)
    return [records for records in trimmed if records.first < records.stop]


def _unconditional_commands(batches: Iterable[list[LogEntry]]) -> Iterator[Command]:
    """Yield the entries' commands, except those that a rejected ``Guard`` or ``StreamStep`` would skip."""
    for block in (entry.payload for entries in batches for entry in entries if entry.kind is EntryKind.BLOCK):
        guarded = 0
        for *_, command in decode_block(block):
            if command is not None and not guarded:
                yield command
            guarded = max(guarded - 1, command.guarded if isinstance(command, Guard | StreamStep) else 0)
