"""Assembly of a running node, and the offline tools that work on its data directory.

``node.open_node`` opens the data directory, connects the broker to Raft and runs their background tasks. Other modules give
it the addresses of its peers, its clocks, snapshots, backups and metrics. Restore and verification run without a node.
"""
