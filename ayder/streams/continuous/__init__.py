"""Continuous queries, which run on the leader and write their results to topics and KV tables exactly once.

``supervisor`` keeps one ``runner`` task per query. The runner feeds records to an operator (``query`` or ``join``) and
commits its output, state and offsets atomically as a *step* (``steps``).
"""
