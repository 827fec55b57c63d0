"""Marker files that name the damaged segments, so that a restart does not forget them.

A marker is an empty file in the log directory, so it needs no data block on a full disk. It is only a hint: the next start
verifies the segment, and the scrubber finds the damage again if the marker was lost. It is therefore not synced, and a failure
to write it is no error. Releases before 0.5.0 ignore markers with a warning.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterable
from contextlib import suppress
from threading import Lock

from ayder.model.errors import CorruptLog
from ayder.storage.files import Files, remove_if_exists
from ayder.storage.known_damage import KnownDamage
from ayder.storage.segments.segment import segment_name
from ayder.storage.segments.verification import verify_segment_file

_NAME = re.compile(r"damaged-([0-9a-f]{16})")


def is_damage_marker(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


class DamageMarkers:
    """The markers of one log directory, which follow the segments in ``known``. The methods block and are thread-safe."""

    def __init__(self, files: Files, directory: str, known: KnownDamage) -> None:
        self._files = files
        self._directory = directory
        self._known = known
        self._lock = Lock()
        self._marked: set[int] = set()

    def load(self, sealed_ids: Iterable[int]) -> None:
        """Verify the marked segments, and add those that are still damaged to the known damage. Raises ``OSError``."""
        self._marked = {int(match[1], 16) for match in map(_NAME.fullmatch, self._files.listdir(self._directory)) if match}
        for name in map(segment_name, sorted(self._marked.intersection(sealed_ids))):
            try:
                verify_segment_file(self._files, f"{self._directory}/{name}")
            except CorruptLog as error:
                self._known.note(name, str(error))
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                self._known.note(name, f"{name}: {error}")

    def update(self) -> None:
        """Create and remove markers to match the known damage. The next call retries whatever fails."""
        if not self._marked and not self._known.files:
            return
        with self._lock, suppress(OSError):
            damaged = self._known.segments().keys()
            for segment_id in sorted(self._marked - damaged):
                remove_if_exists(self._files, self._path(segment_id))
                self._marked.remove(segment_id)
            for segment_id in sorted(damaged - self._marked):
                with suppress(FileExistsError):
                    self._files.close(self._files.open(self._path(segment_id), create=True))
                self._marked.add(segment_id)

    def _path(self, segment_id: int) -> str:
        return f"{self._directory}/damaged-{segment_id:016x}"
