"""Assembly of a running node, and the offline tools that work on its data directory.

Read ``node.py`` first: ``open_node`` opens the data directory, connects the broker to Raft and runs their background tasks.

* ``disk/`` opens and watches the data directory.
* ``cluster/`` knows the other members, and brings a node into a cluster or up to date.
* ``monitoring/`` has metrics and logs.
* ``offline/`` restores and verifies data without a running node.

The modules next to ``node.py`` give a running node its clocks, backups, archive and feature level.

A node starts in four steps:

1. ``storage/aof/startup/recovery.py`` finds the end of the log.
2. The node loads its newest checkpoint in pieces. ``disk/missing_records.py`` checks that the log has the records that the
   checkpoint retains, and ``kv/persistence/recovery.py`` opens or rebuilds the KV store.
3. A standalone node elects itself, and a cluster member starts as a follower.
4. ``raft/driver.py`` applies the entries after the checkpoint. Until it finishes, requests get 503 no_quorum.

A component takes only the parts of the ``Broker`` that it needs, such as the replicated ``state``, or the ``Proposer``, which
appends commands.
"""
