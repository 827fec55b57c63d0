"""The files that a member sets aside when it has lost data, and how that is undone if the operator puts the lost files back.

Recovery renames what it cannot use to ``*.lost``: segments, checkpoints and the list of dropped segments. It first saves the
contents of ``meta`` as the *undo record*, ``meta.lost``. The directory then passes through these states::

    as found ──a start finds the loss──▶ undoable ──an entry, vote or snapshot is written──▶ being repaired ──▶ repaired
        ▲                                   │
        └───────────the next start──────────┘

Every start undoes an undoable recovery and recovers again. If the files are back, it finds nothing wrong, and the member may
vote: it has forgotten nothing, because it promised nothing in between (guarantee R-16). Otherwise it finds the same loss again.
Only the incarnation stays raised, because peers have seen it.

Recovery writes one segment of its own, the *provisional* one, at which the remaining log ends. That may have the name of the very
file that the operator puts back. To tell them apart, it contains a vote for a node that does not exist, which the next frame
replaces.

The ``*.lost`` files are deleted once the member is repaired, or earlier on a full disk (``node/cluster/catch_up_space.py``).
All functions raise ``OSError``, and may be repeated after a crash.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count

import attrs

from ayder.model.entries import HardState, LogIndex
from ayder.storage.filesystem.files import (
    Files,
    list_if_exists,
    open_file,
    pread_readable,
    read_if_readable,
    remove_if_exists,
    replace_file,
)
from ayder.storage.metadata.checkpoint_files import checkpoint_directory
from ayder.storage.metadata.meta import LOST_SUFFIX, META_FILE, MetaFile, MetaState
from ayder.storage.segments.frame import HARD_STATE, decode_hard_state, encode_hard_state, scan_frames
from ayder.storage.segments.segment import SEGMENT_HEADER_BYTES, SegmentHeader, segment_id_of, segment_name

_UNDO_RECORD = META_FILE + LOST_SUFFIX
_REASON = "reason" + LOST_SUFFIX
_EARLIER_SUFFIX = ".earlier" + LOST_SUFFIX
"""Marks the files of a previous recovery, which are kept but never moved back."""


def begin(files: Files, directory: str, found: MetaState) -> None:
    """Write the undo record. This must precede every other change."""
    lost = _lost_paths(files, directory)
    for path in lost:
        if not path.endswith(_EARLIER_SUFFIX):
            candidates = (f"{path.removesuffix(LOST_SUFFIX)}.{number}{_EARLIER_SUFFIX}" for number in count(1))
            files.rename(path, next(candidate for candidate in candidates if candidate not in lost))
    _sync_directories(files, lost)
    replace_file(files, directory, _UNDO_RECORD, MetaFile.encode(found, sequence=1))


def move_aside(files: Files, directory: str, name: str) -> None:
    files.rename(f"{directory}/{name}", f"{directory}/{name}{LOST_SUFFIX}")


def provisional_frames(found: MetaState, chain: int, last_index: LogIndex, hard_state: HardState) -> tuple[bytes, int]:
    """Return the frames that end a provisional segment, and the checksum of the last."""
    marker, chain = encode_hard_state(chain, last_index, HardState(hard_state.term, _marker_vote(found)))
    actual, chain = encode_hard_state(chain, last_index, hard_state)
    return marker + actual, chain


def _marker_vote(found: MetaState) -> str:
    return f"recovery {found.incarnation}"


# -- undoing ----------------------------------------------------------------------------------------------------------
def is_undoable(files: Files, directory: str) -> bool:
    return _UNDO_RECORD in files.listdir(directory)


def make_final(files: Files, directory: str) -> None:
    """Durably rule out an undo."""
    remove_if_exists(files, f"{directory}/{_UNDO_RECORD}")
    files.fsync_dir(directory)


def undo(files: Files, directory: str, meta: MetaFile) -> None:
    """Return the directory to how the last recovery found it, if that is still allowed, keeping any file that was put back."""
    if not is_undoable(files, directory):
        if not meta.state.damaged:  # the whole log directory may have been put back
            _move_back(files, checkpoint_directory(directory))
        return

    record = MetaFile.decode(read_if_readable(files, f"{directory}/{_UNDO_RECORD}"))
    if record is not None and _remove_provisional(files, directory, meta.state, found=record[1]):
        _, found = record
        _move_back(files, checkpoint_directory(directory))
        _move_back(files, directory)
        files.fsync_dir(directory)
        if meta.state.damaged:  # otherwise ``meta`` itself was put back
            meta.save(attrs.evolve(meta.state, damaged=found.damaged, watermark=found.watermark), sync=True)
    make_final(files, directory)


def _remove_provisional(files: Files, directory: str, current: MetaState, found: MetaState) -> bool:
    """Remove the provisional segment, if it is still there. Return false if it has to stay, because its original is gone."""
    names = files.listdir(directory)
    newest_id = max((segment_id_of(name) or 0 for name in names), default=0)
    for segment_id in sorted({1, current.watermark.segment_id, newest_id}):  # ``meta`` or a newer segment may have been put back
        name = segment_name(segment_id)
        entries = _entries_before_marker(files, f"{directory}/{name}", found) if name in names else None
        if entries is None:
            continue
        if entries and name + LOST_SUFFIX not in names:
            return False
        files.unlink(f"{directory}/{name}")
    return True


def _entries_before_marker(files: Files, path: str, found: MetaState) -> int | None:
    """Return the number of entries in a provisional segment, or ``None`` for any other segment."""
    with open_file(files, path, write=False) as fd:
        read = partial(pread_readable, files, fd)
        header = SegmentHeader.decode(read(SEGMENT_HEADER_BYTES, 0))
        if header is None:
            return None
        entries = 0
        for frame, payload in scan_frames(read, SEGMENT_HEADER_BYTES, files.size(fd), header.seed):
            if frame.kind != HARD_STATE:
                entries += 1
            elif decode_hard_state(frame.term, payload).voted_for == _marker_vote(found):
                return entries
    return None


def _move_back(files: Files, directory: str) -> None:
    names = set(list_if_exists(files, directory))
    moved = []
    for name in sorted(names - {_UNDO_RECORD, _REASON}):
        original = name.removesuffix(LOST_SUFFIX)
        if original not in names and not name.endswith(_EARLIER_SUFFIX):
            files.rename(f"{directory}/{name}", f"{directory}/{original}")
            moved.append(f"{directory}/{original}")
    _sync_directories(files, moved)


# -- until the repair -------------------------------------------------------------------------------------------------
def save_reason(files: Files, directory: str, reason: str) -> None:
    """Keep the description of a loss for later starts, if the disk allows."""
    with suppress(OSError):
        replace_file(files, directory, _REASON, reason.encode())


def load_reason(files: Files, directory: str) -> str:
    try:
        return read_if_readable(files, f"{directory}/{_REASON}").decode(errors="replace")
    except FileNotFoundError:
        return ""


def has_lost_files(files: Files, directory: str) -> bool:
    """Return whether ``*.lost`` files exist, which may hold the last copy of an earlier log."""
    return bool(_lost_paths(files, directory))


def remove_lost_files(files: Files, directory: str) -> None:
    """Durably delete the ``*.lost`` files. Call this only once a complete log is synced, and no undo is possible."""
    paths = _lost_paths(files, directory)
    if _REASON in files.listdir(directory):
        paths.append(f"{directory}/{_REASON}")
    for path in paths:
        remove_if_exists(files, path)
    _sync_directories(files, paths)


def _lost_paths(files: Files, directory: str) -> list[str]:
    paths = []
    for parent in (directory, checkpoint_directory(directory)):
        names = sorted(list_if_exists(files, parent))
        paths += [f"{parent}/{name}" for name in names if name.endswith(LOST_SUFFIX) and name != _REASON]
    return paths


def _sync_directories(files: Files, paths: list[str]) -> None:
    for directory in sorted({path.rpartition("/")[0] for path in paths}):
        files.fsync_dir(directory)
