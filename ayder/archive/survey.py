"""Lists and reads the histories, snapshots and log objects in an archive. All calls block and run in worker threads."""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

from ayder.archive.bucket import Bucket, MissingObject, Stored
from ayder.archive.copy_manifest import CopyManifest
from ayder.archive.course import FoundLine
from ayder.archive.layout import COPIES, LOG, CopyName, LineName, log_index_of, log_name
from ayder.archive.log_object import LogObject
from ayder.model.entries import LogIndex
from ayder.model.errors import CorruptLog

if TYPE_CHECKING:
    from ayder.archive.envelope import Envelope

__all__ = ["Archived", "copies_of", "lines_of", "log_of"]


@attrs.frozen
class Archived:
    """Reads and decodes the objects of one archive. Methods may raise ``BucketError`` or ``CorruptLog``."""

    bucket: Bucket
    envelope: Envelope
    damages: list[str] = attrs.field(factory=list)
    """A message for each object that ``find_histories`` could not read."""

    def allowing_unencrypted(self) -> Archived:
        """Return a view of this archive that also reads objects written before the encryption key was set."""
        return Archived(self.bucket, self.envelope.allowing_unencrypted())

    def read_piece(self, name: str) -> bytes:
        """Return an object's decoded content."""
        return self.envelope.open(name, self.bucket.get(name))

    def read_log(self, name: str) -> LogObject:
        """Return the log object with this name."""
        return LogObject.decode(name, self.envelope.open(name, self.bucket.get(name)))

    def read_newest_log(self, line: LineName, name: str) -> LogObject:
        """Return a log object, or the revision that has replaced it since it was listed."""
        try:
            return self.read_log(name)
        except MissingObject:
            index = log_index_of(name)
            newer = [one.name for one in log_of(self.bucket, line, (index or 1) - 1) if log_index_of(one.name) == index]
            if not newer or newer[0] == name:
                raise
            return self.read_log(newer[0])

    def read_copy(self, line: LineName, copy: CopyName) -> CopyManifest:
        """Return a snapshot's manifest."""
        name = f"{line}/{COPIES}/{copy}"
        return CopyManifest.decode(name, self.envelope.open(name, self.bucket.get(name)))

    def find_lines(self) -> list[FoundLine]:
        """Summarise every history that has a log object, oldest first, skipping damaged ones."""
        found = []
        for line in lines_of(self.bucket):
            try:
                if (one := self._look_at(line)) is not None:
                    found.append(one)
            except MissingObject:
                continue  # it is being pruned
            except CorruptLog as damage:
                self.damages.append(str(damage))
        return found

    def _look_at(self, line: LineName) -> FoundLine | None:
        copies = copies_of(self.bucket, line)
        objects = log_of(self.bucket, line, copies[-1].index if copies else 0) or log_of(self.bucket, line, 0)
        if not objects:
            return None
        end = self.read_newest_log(line, objects[-1].name).end
        cluster_id = self.read_copy(line, copies[-1]).backup.cluster_id if copies else ""
        return FoundLine(line, end, tuple(copies), sum(one.size for one in objects), cluster_id)


def lines_of(bucket: Bucket) -> list[LineName]:
    """Return the ids of all histories, oldest first."""
    return sorted(line for folder in bucket.folders() if (line := LineName.read(folder)) is not None)


def copies_of(bucket: Bucket, line: LineName) -> list[CopyName]:
    """Return a history's complete snapshots, oldest first."""
    names = [one.name.rpartition("/")[2] for one in bucket.objects(f"{line}/{COPIES}")]
    return sorted(copy for name in names if (copy := CopyName.read(name)) is not None)


def log_of(bucket: Bucket, line: LineName, after: LogIndex) -> list[Stored]:
    """Return the newest revision of each log object that starts after the index ``after``, in order."""
    found = {log_index_of(one.name): one for one in bucket.objects(f"{line}/{LOG}", log_name(line, after))}
    return [one for index, one in found.items() if index is not None and index > after]
