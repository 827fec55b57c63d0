"""Reads from the listings of an archive which lines and copies it has, and where each line ends.

Owns: the order of looking, so that few objects are listed. Must not know: what is done with them. Worker threads.
"""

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
    """The objects of one archive, decoded."""

    bucket: Bucket
    envelope: Envelope
    damages: list[str] = attrs.field(factory=list)
    """A sentence for each object that ``find_lines`` could not read."""

    def allowing_unencrypted(self) -> Archived:
        """The same archive, including the objects that were written before the encryption key was set."""
        return Archived(self.bucket, self.envelope.allowing_unencrypted())

    def read_piece(self, name: str) -> bytes:
        """The content of an object. Raises ``BucketError``, ``DamagedObject``."""
        return self.envelope.open(name, self.bucket.get(name))

    def read_log(self, name: str) -> LogObject:
        """The log object of that name. Raises ``BucketError``, ``DamagedObject``, ``CorruptLog``."""
        return LogObject.decode(name, self.envelope.open(name, self.bucket.get(name)))

    def read_newest_log(self, line: LineName, name: str) -> LogObject:
        """The same, or the edition that has taken its place since it was listed. Raises the same."""
        try:
            return self.read_log(name)
        except MissingObject:
            index = log_index_of(name)
            newer = [one.name for one in log_of(self.bucket, line, (index or 1) - 1) if log_index_of(one.name) == index]
            if not newer or newer[0] == name:
                raise
            return self.read_log(newer[0])

    def read_copy(self, line: LineName, copy: CopyName) -> CopyManifest:
        """The manifest of a copy. Raises ``BucketError``, ``DamagedObject``, ``CorruptLog``."""
        name = f"{line}/{COPIES}/{copy}"
        return CopyManifest.decode(name, self.envelope.open(name, self.bucket.get(name)))

    def find_lines(self) -> list[FoundLine]:
        """Every line with a log object, oldest first; one that is damaged is left out. Raises ``BucketError``."""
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
    """The names of all lines, oldest first. Raises ``BucketError``."""
    return sorted(line for folder in bucket.folders() if (line := LineName.read(folder)) is not None)


def copies_of(bucket: Bucket, line: LineName) -> list[CopyName]:
    """The whole copies of a line, oldest first. Raises ``BucketError``."""
    names = [one.name.rpartition("/")[2] for one in bucket.objects(f"{line}/{COPIES}")]
    return sorted(copy for name in names if (copy := CopyName.read(name)) is not None)


def log_of(bucket: Bucket, line: LineName, after: LogIndex) -> list[Stored]:
    """The log objects of a line whose first entry is behind ``after``, in order, of each the newest edition.

    Raises ``BucketError``.
    """
    found = {log_index_of(one.name): one for one in bucket.objects(f"{line}/{LOG}", log_name(line, after))}
    return [one for index, one in found.items() if index is not None and index > after]
