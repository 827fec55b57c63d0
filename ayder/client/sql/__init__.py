"""SQL over topics, executed by DuckDB in the caller's process.

* A *one-off query* runs once. ``database`` runs each statement and learns from DuckDB which tables it lacks. ``topic_copy``
  downloads those topics, and ``topic_rows`` stores them in temporary Arrow files, while ``value_types`` checks every record so
  that no field is missed. ``results`` converts the query's rows to the output format.
* A *pipeline* follows a topic, and writes a statement's rows to another. It is in the package ``pipeline``.
* Both can read a KV namespace as a *KV table*, ``kv.NAME``, which ``table_copy`` keeps up to date. Tables and pipelines
  share ``column_types`` and ``inexact_values``.

SQL never runs on a node, but a KV table depends on the node in two ways:

* Before each batch, ``table_writers`` waits for the continuous queries that write the table.
* For a decoded table, the leader derives rules from the schema's versions (``schemas/versions/table_fields.py``). The client uses
  them to find renamed and added fields in the rows.

Only ``methods``, ``pipeline.options`` and ``worker`` may be imported without the ``sql`` extra. Read ``database.py`` first.
"""
