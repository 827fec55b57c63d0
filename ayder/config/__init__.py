"""The settings of a node: which there are, and how their sources become one ``Config``."""

from ayder.deprecated_imports import hand_on_old_names

hand_on_old_names(__name__)
