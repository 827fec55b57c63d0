"""The broker: topics, partitions, consumer groups, queues and transactions, built on the replicated log.

A write enters through ``Broker``, and ``Proposals`` batches it with other commands into a block, which becomes one Raft log
entry. Once the entry is committed, the deterministic state machine in ``state/`` applies it and assigns offsets, and the
waiting requests receive their results. ``Fetcher`` serves reads from the record caches or from disk. ``LogCleaner`` seals
segments, writes checkpoints, enforces retention and reclaims disk space in the background.

``queues/`` leases records to workers. Rocket topics bypass the log and exist only in the leader's memory.

A *waiter* receives the outcome of one request. A *page* of records is a list of *slices*, each of which is a range of one run.
"""
