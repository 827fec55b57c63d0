"""The key-value store: replicated keys with versions, conditions, expiry and watches, kept in LMDB."""

from ayder.deprecated_imports import hand_on_old_names

hand_on_old_names(__name__)
