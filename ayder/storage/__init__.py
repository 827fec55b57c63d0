"""On-disk storage: the Raft log, checkpoints and snapshots. All I/O in this package blocks, so it runs in threads.

``interface`` defines the plug-in protocols. ``aof`` implements them on a directory of segment files (``segments``), and
``memory`` implements them without files. ``opening``, ``recovery`` and ``damage`` bring a log directory to a consistent state
at startup. ``snapshots`` stores checkpoints and bundles them with segments for followers and backups. File access goes
through ``files.Files`` so that tests can inject disk faults.

Terms used throughout the package:

* A partition's *log start* is its oldest retained offset. Runs that end before it are no longer *retained*.
* The *hard state* is Raft's current term and vote.
* The *watermark* is the position up to which the log is known to be synced (``meta``).
* A store is *poisoned* after a failed write or sync, and then rejects every call (``files.Poison``).
* ``log_starts`` maps each uid to its log start, and a ``Mask`` selects the records whose contents must be erased.
"""
