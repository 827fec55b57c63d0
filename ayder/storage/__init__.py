"""The log on disk, its checkpoints and its snapshots. Everything here blocks, and runs in threads."""
