"""The ``clock`` file in a data directory, which pairs a log time with a reading of the machine's boot clock.

A restarted node uses it to work out how much time has passed without relying on the wall clock (``model/clocks.py``).

Format: one JSON object with ``version`` 1 and the fields of ``ClockReading``. Release 0.2.0 writes only ``boot_id``,
``boot_ns`` and ``log_time_ms``, and ignores the other fields.
"""

from __future__ import annotations

import attrs
import msgspec

from ayder.model.clocks import ClockReading
from ayder.model.errors import NewerFormat
from ayder.storage.files import REAL_FILES, Files, read_file, replace_file

CLOCK_FILE = "clock"
_VERSION = 1


class _Content(msgspec.Struct):
    boot_id: str
    boot_ns: int
    log_time_ms: int
    wall_ms: int = 0
    resuming: bool = False
    explained_until_ms: int = 0
    version: int = _VERSION


def load_clock(directory: str, files: Files = REAL_FILES) -> ClockReading | None:
    """Return the clock reading saved in ``directory``, or ``None`` if there is no ``clock`` file.

    A corrupt file gives a blank reading. Raises ``OSError``, or ``NewerFormat`` for an unknown version.
    """
    try:
        found = msgspec.json.decode(read_file(files, f"{directory}/{CLOCK_FILE}"), type=_Content)
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return ClockReading("", 0, 0)
    if found.version != _VERSION:
        raise NewerFormat(f"{directory}/{CLOCK_FILE} has version {found.version}, but this release reads version {_VERSION}")
    return ClockReading(found.boot_id, found.boot_ns, found.log_time_ms, found.wall_ms, found.resuming, found.explained_until_ms)


def save_clock(directory: str, reading: ClockReading, files: Files = REAL_FILES) -> None:
    """Durably save ``reading`` in the directory's ``clock`` file. On ``OSError``, the previous reading is kept."""
    content = _Content(**attrs.asdict(reading))
    replace_file(files, directory, CLOCK_FILE, msgspec.json.encode(content))
