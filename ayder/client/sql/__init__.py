"""SQL over topics, executed by DuckDB in the caller's process.

* A *one-off query* runs once. ``database`` runs each statement and learns from DuckDB which tables it lacks. ``topic_copy``
  downloads those topics, and ``topic_rows`` stores them in temporary Arrow files, while ``value_types`` checks every record so
  that no field is missed. ``results`` converts the query's rows to the output format.
* A *pipeline* follows a topic, and writes a statement's rows to another. ``pipeline`` has its main loop, which reads through
  ``pipeline_source``, transforms with ``pipeline_statement``, and writes through ``pipeline_output``.
  ``pipeline_binding`` decides its column types.
* Both can read a KV namespace as a *KV table*, ``kv.NAME``, which ``table_copy`` keeps up to date.

Only ``methods``, ``pipeline_options`` and ``worker`` may be imported without the ``sql`` extra. Read ``database.py`` first.
"""
