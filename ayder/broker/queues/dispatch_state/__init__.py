"""The leader's state for each partition of a queue: which records are due, and whose turn it is. Nothing here performs I/O.

Read ``shared_partition.py`` first.
"""
