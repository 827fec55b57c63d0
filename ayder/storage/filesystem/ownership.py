"""Keeps a data directory usable by its owner, which is taken to be the user that runs the node. Everything here blocks.

Operators restore and copy files as root. systemd corrects their owner only if that of the directory itself is wrong, which it is
not for a mount point.
"""

from __future__ import annotations

import os
import pwd
import shlex
import stat
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

_READ: Final = stat.S_IROTH
_READ_WRITE: Final = stat.S_IROTH | stat.S_IWOTH
_ACCESS: Final = {
    **dict.fromkeys(("log", "kv", "outgoing", "incoming", "lock", "starts"), _READ_WRITE),
    **dict.fromkeys(("checkpoints", "clock", "erased", "log-store", "member", "peers", "token"), _READ),
}
"""The access that a node needs to the files with or under each name. It replaces some files instead of writing to them."""
_MAX_NAMED: Final = 5


def give_to_owner(directory: str) -> None:
    """Give a node's files the owner and group of their directory, as far as this user may. Raises ``OSError``."""
    owner = os.stat(directory)
    if owner.st_uid == os.geteuid():
        return
    with suppress(PermissionError):  # ``unusable_files`` then reports them
        for _, parent, name, _ in _node_files(directory):
            os.chown(name, owner.st_uid, owner.st_gid, dir_fd=parent, follow_symlinks=False)


def unusable_files(directory: str) -> list[str]:
    """Return the paths of the node's files that belong to another user, and that the directory's owner cannot use."""
    unusable = []
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
        owner = os.stat(directory)
        groups = _groups_of(owner)
        for path, parent, name, needed in _node_files(directory) if owner.st_uid else ():
            with suppress(FileNotFoundError):  # a running node may have removed it
                file = os.stat(name, dir_fd=parent)
                if file.st_uid != owner.st_uid and not _allows(file, needed, groups):
                    unusable.append(path)
    return sorted(unusable)


def describe_unusable(directory: str, paths: list[str]) -> str:
    more = f" and {len(paths) - _MAX_NAMED} more" if len(paths) > _MAX_NAMED else ""
    return f"{user_name(os.stat(directory).st_uid)}, the owner of {directory}, cannot use {', '.join(paths[:_MAX_NAMED])}{more}"


def chown_advice(directory: str, uid: int | None = None) -> str:
    """Return the advice to give ``directory`` and its files to a user, by default its owner."""
    user = user_name(os.stat(directory).st_uid if uid is None else uid)
    return f"run `chown -R {user} {shlex.quote(directory)}` as root"


def ownership_problems(directory: str) -> list[str]:
    """Return one message that names the unusable files and the remedy, or none."""
    paths = unusable_files(directory)
    return [f"{describe_unusable(directory, paths)}; {chown_advice(directory)}"] if paths else []


def user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _groups_of(owner: os.stat_result) -> list[int]:
    try:
        user = pwd.getpwuid(owner.st_uid)
    except KeyError:
        return [owner.st_gid]
    return os.getgrouplist(user.pw_name, user.pw_gid)


def _allows(file: os.stat_result, needed: int, groups: list[int]) -> bool:
    """Return whether a member of ``groups`` who does not own the file has the ``needed`` access."""
    if stat.S_ISDIR(file.st_mode):
        needed = stat.S_IRWXO
    granted = file.st_mode >> 3 if file.st_gid in groups else file.st_mode
    return granted & needed == needed


def _node_files(directory: str) -> Iterator[tuple[str, int, str, int]]:
    """Yield the path, parent's descriptor, name and needed access of each of a node's files and subdirectories.

    Descriptors keep root from following a symbolic link that the directory's owner puts in the way.
    """
    top = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for entry in sorted(_ACCESS.keys() & os.listdir(top)):
            yield os.path.join(directory, entry), top, entry, _ACCESS[entry]
            with suppress(FileNotFoundError, PermissionError):
                for where, folders, files, parent in os.fwalk(entry, dir_fd=top):
                    for name in (*folders, *files):
                        yield os.path.join(directory, where, name), parent, name, _ACCESS[entry]
    finally:
        os.close(top)
