"""The part of an erasure that precedes its log command, and needs to know about queries.

``readers.py`` waits for the readers that need a key's tombstone. ``broker/cleaning/erasure.py`` describes what follows.
"""
