"""The data directory of a running node: opening it, noticing lost files, and replacing those that can be derived.

Read ``data_directory.py`` first. The formats of the files are in the packages ``storage`` and ``kv``.

``directory_watch.py`` checks every five seconds that the log's files are still in place. ``derived_files.py`` replaces lost
checkpoints, KV exports and LMDB files (ADR 0020).
"""
