"""Tracks which fields of a transaction the cluster's leader accepts, so that a SQL pipeline also works with older releases.

=======  ==============  ==========================================================================
Release  Added field     Purpose
=======  ==============  ==========================================================================
0.5.0    ``check``       fails the transaction if records have been erased since they were read
0.5.0    ``encode``      encodes a row that was made from a decoded record in the output's schema
0.5.0    ``value_from``  copies the value of a stored record, for a dead letter
0.5.0    ``pipeline``    reports the numbers of records and dead letters
0.6.0    ``convert``     converts a row that was made from plain JSON to the output's schema
=======  ==============  ==========================================================================

A pipeline first assumes that the leader has them all. If the leader rejects one as unknown, the pipeline does without the
fields of that release for ten seconds. It then tries them again, because the leader may have been upgraded.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from typing import Final

from ayder.client.errors import Invalid

_UPGRADE_CHECK_INTERVAL_S: Final = 10.0
_UNKNOWN_FIELD: Final = re.compile(r"\b(?P<field>check|convert|encode|value_from|pipeline): unknown field")
_CANNOT_CHECK_ERASURES: Final = (
    "the leader is older than release 0.5.0, so stop the pipeline before you erase records from its topics"
)

logger = logging.getLogger("ayder.client")


class LeaderFeatures:
    """The fields that transactions may use. They change only in ``refresh``, so all the rows of a batch are written alike."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.has_pipeline_fields = True
        """Whether the leader accepts the four fields of release 0.5.0."""
        self.has_convert = True
        self._now = now
        self._retry_pipeline_fields_at: float | None = None
        self._retry_convert_at: float | None = None

    def refresh(self) -> None:
        """Choose the fields for the next batch."""
        self.has_pipeline_fields = self._may_try(self._retry_pipeline_fields_at)
        self.has_convert = self.has_pipeline_fields and self._may_try(self._retry_convert_at)

    def note_rejected(self, field: str) -> None:
        """Do without ``field``, and the other fields of its release, for a while."""
        retry_at = self._now() + _UPGRADE_CHECK_INTERVAL_S
        if field == "convert":
            self._retry_convert_at = retry_at
            return
        is_first_rejection = self._retry_pipeline_fields_at is None
        if is_first_rejection:
            logger.warning(_CANNOT_CHECK_ERASURES)
        self._retry_pipeline_fields_at = retry_at

    def _may_try(self, retry_at: float | None) -> bool:
        was_rejected_recently = retry_at is not None and self._now() < retry_at
        return not was_rejected_recently


def field_unknown_to_leader(error: Invalid) -> str | None:
    """Return the field for which an older leader has rejected a transaction, or ``None`` if the error has another cause."""
    if "operation" in error.details:  # the leader parsed the request, so the message may be about a field of a record
        return None
    if match := _UNKNOWN_FIELD.search(error.message):
        return match["field"]
    return None
