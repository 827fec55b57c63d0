"""The ``member`` file in a data directory: the cluster settings of a node that was converted while running.

A standalone node that became a cluster's first member (ADR 0035) restarts with its old configuration, so its peer address,
certificate paths and cluster ID are stored here. ``node/members.py`` decides when the file applies.

Format: one JSON object with ``version`` 1 and the fields of ``MemberFile``.
"""

from __future__ import annotations

import msgspec

from ayder.model.errors import CorruptLog, NewerFormat
from ayder.storage.files import REAL_FILES, Files, read_file, remove_if_exists, replace_file

MEMBER_FILE = "member"
_VERSION = 1


class OtherMember(msgspec.Struct, frozen=True):
    """Another member's ID, peer address and client URL."""

    node_id: str
    advertise_addr: str
    http_url: str


class MemberFile(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster settings that are saved when a running standalone node becomes a cluster member."""

    cluster_id: str
    """The log's cluster ID, as 32 hexadecimal digits."""
    advertise_addr: str
    """``host:port`` that the other nodes connect to."""
    http_url: str
    """The URL to which other nodes redirect clients."""
    tls_ca: str = ""
    tls_certificate: str = ""
    tls_key: str = ""
    """Paths of the CA, certificate and key files. All three are empty if the nodes run on one machine."""
    others_vote: bool = False
    """Whether another node has been a voter. If so, this log can be repaired, so it may be truncated after data loss."""
    others: tuple[OtherMember, ...] = ()
    """The other members. The log lists them too, but they are needed to repair the log if it is lost."""
    version: int = _VERSION


def load_member(directory: str, files: Files = REAL_FILES) -> MemberFile | None:
    """Return the cluster settings in the directory's ``member`` file, or ``None`` if there is no such file.

    Raises ``CorruptLog`` if the file is corrupt or in a newer format, or ``OSError``.
    """
    path = f"{directory}/{MEMBER_FILE}"
    try:
        found = msgspec.json.decode(read_file(files, path), type=MemberFile)
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptLog(
            f"{path} does not decode: {error}. The file stores this node's peer address. Delete it and set the address "
            "in the configuration instead (cluster.nodes)"
        ) from error
    if found.version != _VERSION:
        raise NewerFormat(f"{path} has version {found.version}, but this release reads version {_VERSION}")
    return found


def save_member(directory: str, content: MemberFile, files: Files = REAL_FILES) -> None:
    """Durably save the cluster settings in the ``member`` file. On ``OSError``, the previous contents are kept."""
    replace_file(files, directory, MEMBER_FILE, msgspec.json.encode(content))


def remove_member(directory: str, files: Files = REAL_FILES) -> None:
    """Durably remove the directory's ``member`` file. Raises ``OSError``."""
    remove_if_exists(files, f"{directory}/{MEMBER_FILE}")
    files.fsync_dir(directory)
