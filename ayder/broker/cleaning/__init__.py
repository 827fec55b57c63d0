"""Background work on the log: sealing, checkpoints, retention, garbage collection, packing, erasure, scrubbing and repair.

Read ``log_cleaner.py`` first, which assembles the parts and explains how they work together. ``retention.py`` decides which
records are deleted, and ``segment_gc.py`` frees their space. ``erasure.py`` is the task that removes erased records from files.
These modules decide when a segment changes; ``storage/segments`` does the rewriting.

* **Retention.** The leader proposes the deletion of old records, and every node then frees their space. On a full disk, that uses
  the reserve (``storage/reserve.py``).
* **Erasure.** ``broker/state/erasure.py`` hides erased records at once, before their files are rewritten (ADR 0040). After each
  start, the task also searches the segments that it does not know to be clean, because an older copy of a file may have brought
  data back.
* **Repair.** Every reader adds the damage that it finds to ``storage/known_damage.py``. ``repairing.py`` fetches the lost records
  from other members, and rewrites the segment (ADR 0045).
"""
