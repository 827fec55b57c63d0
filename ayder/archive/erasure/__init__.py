"""Removes erased data from an archive.

``pending.py`` stores the erasures that have not been applied yet, ``eraser.py`` schedules a pass, and ``rewrite.py`` runs it
over log entries (``entries.py``) and snapshot files (``files.py``). ``replay.py`` repeats later erasures after a restore.
"""
