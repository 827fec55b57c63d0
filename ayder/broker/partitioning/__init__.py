"""Chooses the partition of a record that names none: ``key_hash.py`` if it has a key, and otherwise ``round_robin.py``."""
