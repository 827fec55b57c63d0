"""Connections between the nodes of a cluster."""

from ayder.deprecated_imports import hand_on_old_names

hand_on_old_names(__name__)
