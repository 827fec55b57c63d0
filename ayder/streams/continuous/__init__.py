"""Continuous queries, which run on the leader and write their results to topics and KV tables exactly once.

``supervisor`` keeps one ``runner`` task per query. The runner feeds records to an operator: ``copying_query``,
``grouping_query``, ``join``, ``latest`` or ``upserting_query``. It then commits the output rows, the operator's changed state and
the source offsets atomically, as one *step* (``steps``). Read ``runner.py`` first.

The last two operators keep each key's latest record. ``broker/cleaning/table_positions.py`` tells retention how far they have
read.

* ``watermark`` advances a query's watermark, also for idle partitions. ``producer_clocks`` decides which times it sees, and
  ``upstream`` makes it wait for the queries and pipelines that write the sources.
* ``late_records`` copies the records that the watermark has passed, and ``time_warnings`` explains why they were late.
* ``memory_guard`` stops a query before it would exhaust the node's memory.
* ``migration`` converts what earlier releases have stored.
* ``erasing`` gives rows their owners, and removes those of erased keys.
* ``pipelines`` has the marks of SQL pipelines, and ``deletion_chains`` refuses the chains that would lose deletions.
* ``missing_fields`` warns of the fields that later versions of a schema lack.

In names and in the HTTP API, a continuous query is called a *stream*. Its *table* is the KV namespace to which it writes rows.

Each query has a status, which is replicated (``broker/state/streams.py``) and changes only through the log:

* *running*: the leader has a task that reads and commits steps. This is the initial status. A user can pause the query, and its
  task marks it as failed if it cannot continue.
* *paused* and *failed*: the query keeps its offsets and its operator's state, but reads nothing until a user resumes it. It gets
  a task only while erased keys have to be removed from that state.

A query can be deleted at any time. A later query with the same name has a new *incarnation* number, and shares nothing with the
deleted one.

Invariants:

* The replicated state alone determines where a query continues, so a task can be cancelled, and the leader can change, at any
  time without losing or repeating a row.
"""
