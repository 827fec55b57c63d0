"""Enumerates the file trees that a power failure can leave on a recorded disk, and writes them to directories.

For each recorded operation, the images are: everything persisted (a killed process); nothing unsynced persisted; exactly one
file or directory lost its unsynced changes; exactly one kept them; random subsets; and writes torn at all or random sector
boundaries. Identical trees are yielded once per distinct expectation.
"""

from __future__ import annotations

import hashlib
import math
import os
import random
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.system.chaos.volatile_disk import SECTOR_BYTES, Done, RecordingDisk, Tree

__all__ = ["Crash", "crash_points", "crash_trees", "put_tree", "quick_directory"]

_SHARED_MEMORY = Path("/dev/shm")


class Crash(NamedTuple):
    """One crash image."""

    done: int
    """Number of operations done before the crash."""
    how: str
    tree: Tree


def crash_trees(
    operations: Sequence[Done],
    choose: random.Random,
    *,
    begin: int = 0,
    share: float = 1.0,
    tears: int = 1 << 30,
    demanded: Callable[[int], object] = lambda done: None,
    wanted: Callable[[str], bool] = lambda path: True,
) -> Iterator[Crash]:
    """Yield crash images from operation ``begin`` onwards, at a fraction ``share`` of all crash points.

    ``demanded`` gives the checker's expectation for a tree. Each write is torn in at most ``tears`` ways. Paths that are not
    ``wanted`` are omitted.
    """
    disk = RecordingDisk()
    seen: set[bytes] = set()
    points = crash_points(begin, len(operations), share, choose)
    for done in range(len(operations) + 1):
        following = operations[done] if done < len(operations) else None
        if done in points:
            demand = repr(demanded(done)).encode()
            for how, tree in _trees(disk, following, choose, tears):
                kept = {path: data for path, data in tree.items() if wanted(path)}
                digest = _digest(kept, demand)
                if digest not in seen:
                    seen.add(digest)
                    yield Crash(done, how, kept)
        if following is not None:
            disk.do(following)
            disk.operations.clear()  # it is being done again: no need to remember it twice


def crash_points(begin: int, end: int, share: float, choose: random.Random) -> set[int]:
    """Choose ``end`` and one point from each run of ``1 / share`` operations before it.

    Recordings of a real node differ from run to run, so independent choices would sometimes skip a whole phase.
    """
    count = math.ceil((end - begin) * share)
    bounds = [begin + (end - begin) * number // count for number in range(count)] + [end]
    return {choose.randrange(low, high) for low, high in pairwise(bounds)} | {end}


def _trees(disk: RecordingDisk, following: Done | None, choose: random.Random, tears: int) -> Iterator[tuple[str, Tree]]:
    yield "killed", disk.left(lambda _: 1.0, choose)
    yield "nothing unsynced", disk.left(lambda _: 0.0, choose)
    unsynced = disk.unsynced()
    if len(unsynced) > 1:
        for inode in unsynced:
            yield f"all but inode {inode}", disk.left(lambda one, lost=inode: float(one != lost), choose)  # type: ignore[misc]
            yield f"only inode {inode}", disk.left(lambda one, kept=inode: float(one == kept), choose)  # type: ignore[misc]
    if unsynced:
        yield "by chance", disk.left(lambda _: 0.5, choose)
    if following is not None and following.call == "write":
        inode, offset, data = following.arguments
        cuts = range(SECTOR_BYTES, len(data), SECTOR_BYTES)
        for cut in cuts if len(cuts) <= tears else choose.sample(cuts, tears):
            yield f"torn after {cut} bytes", disk.left_by_a_torn_write(inode, offset, data[:cut])


def _digest(tree: Tree, demand: bytes) -> bytes:
    digest = hashlib.blake2b(demand, digest_size=16)
    for path, data in sorted(tree.items()):
        digest.update(b"%d %d " % (len(path), -1 if data is None else len(data)))
        digest.update(path.encode())
        digest.update(data or b"")
    return digest.digest()


# -- as a directory ---------------------------------------------------------------------------------------------------
@contextmanager
def quick_directory() -> Iterator[Path]:
    """Return a directory where syncs are free, if there is one. Crash images need no real durability."""
    base = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="crash-", dir=base) as directory:
        yield Path(directory)


def put_tree(tree: Tree, directory: Path) -> Path:
    """Make ``directory`` contain exactly these files."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for path, data in sorted(tree.items()):
        if data is None:
            (directory / path).mkdir()
        else:
            (directory / path).write_bytes(data)
    return directory
