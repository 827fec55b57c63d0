"""A node's in-memory state that is not replicated: the run cache, waiting readers, counters and recent activity.

``broker/broker.py`` owns these objects and updates them as entries are applied, so read it first. They may differ between nodes,
and are in no checkpoint.
"""
