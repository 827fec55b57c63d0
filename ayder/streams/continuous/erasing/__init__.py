"""Erases what queries, pipelines and queues have made of a person's records. Nothing is searched for, and nothing is guessed.

1. A record belongs to its key in its topic, and a copy has the same *owners* (``model/owners.py``), whatever its key. A copy that
   keeps its key through a filter needs no header for that: its topic is erased by key, like its source.
2. A group, or a row for which a pipeline has looked up other data, belongs to the values of the fields that are *declared*.
3. An output whose owners are unknown stops an erasure.

A *place* is a topic or a table, and a *route* leads from one place to others. Read ``planning.py`` first.

Before the erasure's command:

* ``row_owners.py`` gives a query's rows their owners, and ``declarations.py`` stores which fields hold people's keys.
* ``unowned.py`` tracks the rows that were written without their owners.
* ``routes.py`` lists the routes, and ``planning.py`` follows them to decide what the command names.
* ``readers.py`` waits for the readers that have read a key but not its tombstone.

The command hides the records in topics (``broker/cleaning/erasure.py``). After it:

* ``fence.py`` stops each query concerned, and ``query_state.py`` cleans its state and table before it continues.
* ``deleted_tables.py`` cleans the tables of deleted queries. ``table_rows.py`` and ``values.py`` have the rules for both.

``notes.py`` reads the erasures of feature level 9, and ``sweeper.py`` deletes obsolete links. ADR 0040 gives the reasons.
"""
