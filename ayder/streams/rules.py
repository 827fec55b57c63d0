"""Versions of the query semantics (the *rules*): how field paths resolve, how times are parsed, and how values compare.

A continuous query keeps the version that it was created with, so that its results stay consistent across upgrades. All other
queries use the newest version. Each rule is implemented in the module that applies it, and ``docs/reference/stream-rules.md``
lists what each version changed.
"""

from __future__ import annotations

from typing import Final, Literal

Rules = Literal[1, 2, 3, 4, 5]
"""The rules version. It is saved with a continuous query, and is 1 if absent."""
FIRST: Final = 1
SECOND: Final = 2
THIRD: Final = 3
FOURTH: Final = 4
FIFTH: Final = 5
NEWEST: Final = FIFTH
