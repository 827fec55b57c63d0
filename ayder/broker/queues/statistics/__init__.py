"""A queue's counts, lag and problems, for the status endpoint and the metrics.

Read ``stats.py`` first.
"""
