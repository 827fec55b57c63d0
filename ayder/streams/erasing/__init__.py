"""Prepares an erasure on the leader: waits for the readers that need a tombstone, and finds the copies of the erased records.

The records with an erased key are *the person's*. Queries, pipelines and queues copy them to other topics and to tables. Read
``tracing.py`` first, which follows them there.

* ``readers.py`` waits for the readers that have read a key but not its tombstone.
* ``routes.py`` lists what is made from each topic.
* ``findings.py`` collects what must be erased.
* ``expected_rows.py`` computes the rows that a query has made of given records.
* ``preparation.py`` stops the writers meanwhile, and carries out the steps that precede the erasure's command.

``broker/cleaning/erasure.py`` describes what happens after the command, and ``continuous/erasure.py`` how a query then cleans its
own state and table. ADR 0040 gives the reasons.
"""
