"""Checkpoints of the replicated state, and the snapshot sets built from them for followers and backups.

``snapshot_set`` pins a checkpoint together with the sealed segments up to it. A follower receives and switches to such a set
with ``install``. A backup is a set packed into a tar file, which ``restore`` unpacks into a new data directory.
"""
