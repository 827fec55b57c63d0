"""SQL over topics, executed by DuckDB in the caller's process.

``database`` runs each statement and learns from DuckDB which tables it lacks. ``topic_copy`` downloads those topics into
temporary Arrow files, while ``value_types`` checks every record so that no field is missed. ``pipeline`` follows a topic instead,
and writes a statement's rows to another. ``table_copy`` provides a KV namespace as a *table*, ``kv.NAME``.

Only ``methods``, ``pipeline_options`` and ``worker`` may be imported without the ``sql`` extra. Read ``database.py`` first.
"""
