"""Fan-out of records and key changes to many clients: woken together, encoded once."""

from ayder.deprecated_imports import hand_on_old_names

hand_on_old_names(__name__)
