"""Brings a log directory to a consistent state when it is opened, after a clean stop, a crash or the loss of files.

Read ``opening.py`` first. ``inventory.py`` finds the segments, and ``recovery.py`` the end of the log. If a member has lost
synced data, ``damage.py`` truncates its log and ``set_aside.py`` keeps the rest.
"""
