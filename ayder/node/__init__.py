"""One node: its parts wired together, its data directory, members, snapshots, backups and metrics."""

from ayder.deprecated_imports import hand_on_old_names

hand_on_old_names(__name__)
