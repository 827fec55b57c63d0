"""Continuous archiving of the log and of snapshots to a bucket or directory, and point-in-time recovery from it.

An archive holds one or more *histories*. A history is a gapless sequence of *log objects* (uploaded batches of log entries), with
periodic snapshots whose files are stored in pieces (``layout.py``). On the leader, ``writer.py`` uploads the log and schedules
snapshots, erasures, pruning and checks for lost objects. For a restore, ``restore_point.py`` chooses the history and the
snapshot, and ``reader.py`` downloads them. Read ``writer.py`` first.

``checker.py`` looks for lost objects, and a new snapshot repairs the archive if it finds any. The restore itself is in
``node/offline/point_in_time.py``. ADR 0036 gives the reasons for the design.

An *archive head* says up to which entry and time a history is complete. Erasing data from a log object replaces it with a new
*revision*.

Entries carry *log time*, which never goes back. Clients see *timestamps*, which follow the wall clock. The difference between
the two is the *correction*, which changes whenever the clock is set.
"""
