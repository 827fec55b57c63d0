"""Checkpoints of the state, and snapshot sets for followers and backups."""
