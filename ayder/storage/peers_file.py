"""The file ``peers`` of a data directory: the newest peer protocol version that each other member last announced.

Format: one JSON object with ``version`` 1, ``protocols``, an object from node id to protocol version, and optionally
``upgrade``. Losing the file is harmless: a member's version is then unknown until it connects, and the delay before the feature
level is raised starts again.
"""

from __future__ import annotations

import msgspec

from ayder.storage.files import REAL_FILES, Files, read_file, replace_file

_NAME = "peers"
_VERSION = 1


class Upgrade(msgspec.Struct, frozen=True):
    """The log time since which every member has run this release. ``term`` is a standalone node's newest term, or else 0."""

    since_ms: int
    term: int


class _Content(msgspec.Struct):
    protocols: dict[str, int]
    version: int = _VERSION
    upgrade: Upgrade | msgspec.UnsetType = msgspec.UNSET


def _load(directory: str, files: Files) -> _Content:
    try:
        content = msgspec.json.decode(read_file(files, f"{directory}/{_NAME}"), type=_Content)
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return _Content({})
    return content if content.version == _VERSION else _Content({})


def load_peer_versions(directory: str, files: Files = REAL_FILES) -> dict[str, int]:
    """Return each peer's saved protocol version by node ID, or an empty dict if the file is missing or unreadable."""
    return _load(directory, files).protocols


def load_upgrade(directory: str, files: Files = REAL_FILES) -> Upgrade | None:
    """Return the saved time of the upgrade, or ``None`` if there is none."""
    upgrade = _load(directory, files).upgrade
    return upgrade if isinstance(upgrade, Upgrade) else None


def save_peer_versions(
    directory: str, versions: dict[str, int], files: Files = REAL_FILES, *, upgrade: Upgrade | None = None
) -> None:
    """Durably save each peer's protocol version, and the time of the upgrade, in the ``peers`` file. Raises ``OSError``."""
    replace_file(files, directory, _NAME, msgspec.json.encode(_Content(versions, upgrade=upgrade or msgspec.UNSET)))
