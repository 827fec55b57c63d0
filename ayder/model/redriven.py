"""Recognise the copies that a redrive appends to a topic.

A *redrive* retries a queue's dead letters by appending a copy of each to its original topic. The copy is meant only for that
queue's group. Every other reader has already seen the original, and must skip the copy.
"""

from __future__ import annotations

from typing import Final

from ayder.model.runs import Run, decode_headers

ONLY_FOR: Final = "ayder-only-for"
"""Header that marks a redriven copy and names the group that it is for. Only a redrive can set it."""
FIRST_JOB: Final = "ayder-first-job"
"""Header of a redriven copy, and of its dead letter, with the partition and offset of the job that died first.

Only a redrive can set it.
"""
DEAD_PREFIX: Final = "ayder-dead-"
"""The prefix of the headers that say where a dead letter came from."""
FROM_PRODUCER: Final = "ayder-dead-from-producer"
"""Header that the node adds if a producer supplies such headers. The record is then not a dead letter, whatever they say."""
_ENCODED_NAME: Final = bytes((len(ONLY_FOR),)) + ONLY_FOR.encode()


def redriven_indexes(run: Run, first: int, last: int, group: str = "") -> list[int]:
    """Return the indexes of the records that ``group`` must skip, among records ``first..last-1`` of the batch ``run``.

    These are copies of dead letters that another group's queue appended in order to retry them. Without ``group``, all such
    copies are skipped.
    """
    if not run.headers_contain(_ENCODED_NAME, first, last):
        return []
    own = (b"", group.encode())
    return [
        index
        for index, encoded in enumerate(run.headers(first, last), first)
        if dict(decode_headers(encoded)).get(ONLY_FOR, b"") not in own
    ]
