"""Continuous queries: they run on the leader, and their results go into topics and tables exactly once."""

from ayder.deprecated_imports import hand_on_old_names

hand_on_old_names(__name__)
