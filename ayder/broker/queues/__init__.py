"""Leader-side work queues: choosing records for workers, and turning worker requests into log commands.

``QueueCoordinator`` is the entry point. It keeps one ``Dispatcher`` per queue, which selects records from the queue's
partitions (``SharedPartition``, or ``ExclusivePartition`` when the queue is ordered by partition) and returns them as a
``LeasedBatch``. ``OpBatcher`` combines the leases, acknowledgements and nacks of many workers into one log command.

* ``selection/`` chooses records, from the indexes in ``dispatch_state/``, and ``restrictions/`` has the limits and the filter.
* ``leasing/`` tracks workers and their leases, and ``dead_lettering/`` moves records to and from dead-letter topics.
* ``statistics/`` reports on queues, and ``operations/`` lists, purges and redrives their jobs.

A receive request takes these steps:

1. The dispatcher asks ``restrictions/throttle.py`` how many records the queue's limits and its hold allow.
2. ``selection/selector.py`` chooses the next partition, by rotation (``selection/rotation.py``) or by priority.
   ``selection/searches.py`` lets new records and redeliveries take turns.
3. ``selection/picker.py`` finds the records in that partition, and applies the filter. A request that finds no record waits in
   ``leasing/waiting_workers.py``.
4. The dispatcher proposes the lease, and the response is sent once it has been applied. Only the leader remembers which worker
   holds it (``leasing/recent_workers.py``).

``early_leases.py`` gives a new record to a waiting request in the entry that appends it, without a selection.
``last_attempts.py`` dead-letters a record whose last attempt has failed. ``restrictions/memory_guard.py`` keeps the waiting
records of all queues within the leader's memory. ``takeovers.py`` keeps a group's consumers from its queue's delayed jobs.

Terms used throughout the package:

* A partition's *frontier* is the first offset that the queue has not read, and its *floor* is the first that is not finished.
* The *in-flight* records are those before the frontier that are not finished. A *row group* stores the state of many of them.
* A record is *due* once its delay, backoff or lease has expired. Times are in milliseconds, on the clock of the log's entries.
* A *dead letter* is the copy of a failed record in the dead-letter topic. Variables call that topic ``dead``.

Nothing here is authoritative. The replicated state (``broker/state/queues.py``) validates every operation, and a new leader
rebuilds the dispatch state from it (ADR 0034).
"""
