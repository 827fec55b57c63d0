"""SQL pipelines, which follow a topic and write a statement's rows to another.

* ``runner`` has the main loop. It reads through ``source``, transforms with ``statement``, and writes through ``output``.
* ``preparation`` checks a statement against the ``rules`` before it runs.
* ``binding`` decides the column types, and ``stored_types`` keeps them across restarts.
* ``repairs`` restores or reports the values that SQL has changed, using ``lineage``, ``numbers``, ``objects`` and ``times``.

Only ``options`` may be imported without the ``sql`` extra. Read ``runner.py`` first.
"""
