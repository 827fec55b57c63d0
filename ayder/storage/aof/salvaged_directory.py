"""Prepares a damaged data directory for ``ayder restore --skip-damaged``, without changing it.

The work is done in a temporary directory of symbolic links. The log in it is truncated just as a cluster member would truncate
its own (``storage/aof/startup/damage.py``). That only renames and creates files, apart from ``meta``, which is therefore not
linked.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from ayder.model.errors import LostBytes
from ayder.storage.aof.startup import damage, set_aside
from ayder.storage.aof.startup.inventory import take_inventory
from ayder.storage.aof.startup.recovery import Listing
from ayder.storage.aof.stopped_directory import open_stopped_log
from ayder.storage.filesystem.files import REAL_FILES, Poison
from ayder.storage.filesystem.read_only import ReadOnlyFiles
from ayder.storage.metadata.checkpoint_files import newest_valid_index
from ayder.storage.metadata.meta import META_FILE, DroppedSegments, MetaFile, MetaState
from ayder.storage.segments.cluster_ids import read_cluster_ids
from ayder.storage.segments.handles import FileHandles
from ayder.storage.segments.sealed import SegmentReader
from ayder.storage.segments.verification import verify_sealed
from ayder.storage.snapshots.checkpoints import FileCheckpointStore
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS, LOG


@contextmanager
def salvaged_directory(source: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the path of a directory that has the readable part of ``source``, and a line of text for each loss.

    The caller must have locked ``source``, and must not write to the files. Raises ``CorruptLog`` or ``OSError``.
    """
    with tempfile.TemporaryDirectory(prefix="ayder-salvage-") as path:
        _link_files(Path(source).absolute(), Path(path))
        state, losses = _read_meta(f"{source}/{LOG}")
        with closing(MetaFile.create(REAL_FILES, f"{path}/{LOG}", Poison(), state)) as meta:
            set_aside.undo(REAL_FILES, f"{path}/{LOG}", meta)
            losses += _truncate_if_damaged(path, meta)
        yield path, [loss.replace(path, source) for loss in losses]


def _link_files(source: Path, target: Path) -> None:
    for name in (LOG, CHECKPOINTS):
        (target / name).mkdir()
    for path in (*source.iterdir(), *source.glob(f"{LOG}/*"), *source.glob(f"{CHECKPOINTS}/*")):
        name = path.relative_to(source).as_posix()
        if name not in (LOG, CHECKPOINTS, f"{LOG}/{META_FILE}"):
            (target / name).symlink_to(path)


def _read_meta(directory: str) -> tuple[MetaState, list[str]]:
    try:
        with closing(MetaFile.open(ReadOnlyFiles(), directory, Poison())) as meta:
            return meta.state, []
    except (FileNotFoundError, LostBytes):
        loss = f"{directory}/{META_FILE} is missing or damaged, so it is unknown whether the end of the log is complete"
        return MetaState("unknown", _cluster_id(directory), damaged=True), [loss]


def _cluster_id(directory: str) -> str:
    for path in sorted(Path(directory).glob("seg-*"), reverse=True):
        ids = read_cluster_ids(REAL_FILES, str(path))
        if cluster_id := ids.owner or ids.writer:
            return cluster_id
    return "0" * 32


def _truncate_if_damaged(path: str, meta: MetaFile) -> list[str]:
    directory = f"{path}/{LOG}"
    names = REAL_FILES.listdir(directory)
    dropped = DroppedSegments.load_or_empty(REAL_FILES, directory, names)
    ids = Listing.of(names, dropped).segments

    with closing(FileHandles(REAL_FILES, directory)) as handles:
        reader = SegmentReader(REAL_FILES, directory, handles)
        checkpoint_index = newest_valid_index(REAL_FILES, f"{path}/{CHECKPOINTS}")
        sealed = take_inventory(reader, ids, dropped, meta.state).sealed.values()
        replayed = [segment for segment in sealed if damage.is_replayed(segment, checkpoint_index)]
        problems = [problem for segment in replayed for problem in verify_sealed(segment)] or _recovery_problems(path)
        if not problems:
            return []

        for sealed_only in (False, True):
            is_truncated = damage.truncate_to_valid_prefix(reader, meta, 0, verify_from=None, sealed_only=sealed_only)
            if is_truncated and not _recovery_problems(path):
                break
            set_aside.undo(REAL_FILES, directory, meta)
        else:
            damage.start_over(REAL_FILES, directory, meta, 0)

    with open_stopped_log(path) as log:
        FileCheckpointStore(f"{path}/{CHECKPOINTS}").drop_after(log.view.unsealed[0].start - 1)
        return [f"lost: the log after entry {log.recovered.last_index} ({problems[0]})"]


def _recovery_problems(path: str) -> list[str]:
    try:
        with open_stopped_log(path):
            return []
    except LostBytes as lost:
        return [str(lost)]
