"""The file ``peers`` of a data directory: the newest peer protocol version that each other member last announced.

Format: one JSON object with ``version`` 1 and ``protocols``, an object from node id to protocol version. Losing the file is
harmless: a member's version is then unknown until it connects.
"""

from __future__ import annotations

import msgspec

from ayder.storage.files import REAL_FILES, Files, read_file, replace_file

__all__ = ["load_peer_versions", "save_peer_versions"]

_NAME = "peers"
_VERSION = 1


class _Content(msgspec.Struct):
    protocols: dict[str, int]
    version: int = _VERSION


def load_peer_versions(directory: str, files: Files = REAL_FILES) -> dict[str, int]:
    """Return each peer's saved protocol version by node ID, or an empty dict if the file is missing or unreadable."""
    try:
        found = msgspec.json.decode(read_file(files, f"{directory}/{_NAME}"), type=_Content)
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return {}
    return found.protocols if found.version == _VERSION else {}


def save_peer_versions(directory: str, versions: dict[str, int], files: Files = REAL_FILES) -> None:
    """Durably save each peer's protocol version in the ``peers`` file. Raises ``OSError``."""
    replace_file(files, directory, _NAME, msgspec.json.encode(_Content(versions)))
