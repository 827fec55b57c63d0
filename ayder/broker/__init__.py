"""Topics, groups and records: the write path, the read path, background cleaning, rocket topics."""

from ayder.deprecated_imports import hand_on_old_names

hand_on_old_names(__name__)
