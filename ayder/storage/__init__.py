"""On-disk storage: the Raft log, checkpoints and snapshots. All I/O in this package blocks, so it runs in threads.

``interface`` defines the plug-in protocols. ``aof`` implements them on a directory of segment files (``segments``), and
``memory`` implements them without files. ``opening``, ``recovery`` and ``damage`` bring a log directory to a consistent state
at startup. ``snapshots`` stores checkpoints and bundles them with segments for followers and backups. File access goes
through ``files.Files`` so that tests can inject disk faults.
"""
