"""Assembly of a running node, and the offline tools that work on its data directory.

Read ``node.py`` first: ``open_node`` opens the data directory, connects the broker to Raft and runs their background tasks.

* ``disk/`` opens and watches the data directory.
* ``cluster/`` knows the other members, and brings a node into a cluster or up to date.
* ``monitoring/`` has metrics and logs.
* ``offline/`` restores and verifies data without a running node.

The modules next to ``node.py`` give a running node its clocks, backups, archive and feature level.
"""
