"""Choosing the records that a worker receives next, and reading them from the cache or from disk.

Read ``selector.py`` first, and then ``picker.py``.
"""
