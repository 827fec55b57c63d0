"""The broker: topics, partitions, consumer groups, queues and transactions, built on the replicated log.

Read ``broker.py`` first. A write is batched with other commands into a block, which becomes one Raft log entry. Once the entry
is committed, the state machine applies it and assigns offsets, and the waiting requests receive their results.

* ``writing/`` puts commands into the log, and ``reading/`` fetches records from memory or disk.
* ``partitioning/`` chooses a record's partition.
* ``state/`` is the replicated state, and ``local_state/`` is what a node keeps outside it, such as caches.
* ``groups/`` serves consumer groups, and ``sharing/`` divides their partitions among consumers.
* ``queues/`` leases records to workers, and ``rocket/`` has the topics that bypass the log.
* ``cleaning/`` is the background work on the log: sealing, retention, packing, erasure and repair.

A *waiter* receives the outcome of one request. A *page* of records is a list of *slices*, each of which is a range of one run.
"""
