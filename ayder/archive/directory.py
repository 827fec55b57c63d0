"""A ``Bucket`` backed by a directory, typically on another disk or a network file system.

The directory must already exist. Otherwise an unmounted disk would go unnoticed, and the archive would fill the disk that
holds the mount point.
"""

from __future__ import annotations

import os
import secrets
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from urllib.parse import unquote, urlsplit

from ayder.archive.bucket import INCOMPLETE_SUFFIX, BucketError, MissingObject, ObjectInfo
from ayder.config.archive_settings import ArchiveConfig
from ayder.runtime import platform
from ayder.storage.filesystem.files import REAL_FILES, remove_if_exists, write_exactly


def open_bucket(url: str, _config: ArchiveConfig) -> DirectoryBucket:
    """Return the bucket for a ``file://`` URL. A missing directory is reported by the first call that needs it."""
    return DirectoryBucket(unquote(urlsplit(url).path))


class DirectoryBucket:
    """A ``Bucket`` whose object names are paths under a root directory."""

    keeps_versions = False

    def __init__(self, root: str) -> None:
        self._root = root.rstrip("/") or "/"
        self._uploading: set[str] = set()
        """The paths of the temporary files that calls of ``put_new`` are writing."""

    def _require_root(self) -> None:
        if not os.path.isdir(self._root):
            raise BucketError(f"{self._root}: there is no such directory. Mount its disk, or create the directory")

    def put_new(self, name: str, data: bytes) -> bool:
        path = f"{self._root}/{name}"
        temporary = f"{path}.{secrets.token_hex(4)}{INCOMPLETE_SUFFIX}"
        self._uploading.add(temporary)
        try:
            self._require_root()
            self._make_folder(os.path.dirname(name))
            try:
                _write(temporary, data)
                os.link(temporary, path)
                is_new = True
            except FileExistsError:
                is_new = False
            finally:
                remove_if_exists(REAL_FILES, temporary)
            platform.sync_directory(os.path.dirname(path))  # an earlier attempt may have failed between its link and its sync
        except OSError as error:
            raise BucketError(f"{path}: {error.strerror}") from error
        finally:
            self._uploading.discard(temporary)
        return is_new

    def _make_folder(self, folder: str) -> None:
        path = self._root
        for part in folder.split("/"):
            parent = path
            path = f"{path}/{part}"
            if not os.path.isdir(path):
                with suppress(FileExistsError):
                    os.mkdir(path, mode=0o750)  # not makedirs, which would recreate a root that has just disappeared
                platform.sync_directory(parent)

    def get(self, name: str) -> bytes:
        try:
            with open(f"{self._root}/{name}", "rb") as file:
                return file.read()
        except FileNotFoundError:
            self._require_root()  # an outage must not look like a pruned object
            raise MissingObject(f"{self._root}/{name}: there is no such object") from None
        except OSError as error:
            raise BucketError(f"{self._root}/{name}: {error.strerror}") from error

    def objects(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        try:
            self._require_root()
            yield from self._below(prefix, after)
        except OSError as error:
            raise BucketError(f"{self._root}/{prefix}: {error.strerror}") from error

    def _below(self, folder: str, after: str) -> Iterator[ObjectInfo]:
        try:
            names = sorted(os.listdir(f"{self._root}/{folder}"))
        except FileNotFoundError:
            return
        for name in (f"{folder}/{child}" for child in names):
            if f"{self._root}/{name}" in self._uploading:
                continue
            try:
                status = os.stat(f"{self._root}/{name}")
            except FileNotFoundError:
                continue  # pruned since the listing
            if stat.S_ISDIR(status.st_mode):
                yield from self._below(name, after)
            elif name > after:
                yield ObjectInfo(name, status.st_size, status.st_mtime_ns // 1_000_000)

    def folders(self) -> list[str]:
        self._require_root()
        try:
            return sorted(child.name for child in os.scandir(self._root) if child.is_dir())
        except OSError as error:
            raise BucketError(f"{self._root}: {error.strerror}") from error

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects, and any folders that become empty."""
        self._require_root()
        try:
            for name in names:
                remove_if_exists(REAL_FILES, f"{self._root}/{name}")
                self._remove_empty(os.path.dirname(name))
        except OSError as error:
            raise BucketError(f"{self._root}: {error.strerror}") from error

    def _remove_empty(self, folder: str) -> None:
        while folder:
            try:
                os.rmdir(f"{self._root}/{folder}")
            except OSError:
                return
            folder = os.path.dirname(folder)


def _write(path: str, data: bytes) -> None:
    descriptor = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o640)
    try:
        write_exactly(REAL_FILES, descriptor, data, 0)
        REAL_FILES.fsync(descriptor)
    finally:
        os.close(descriptor)
