"""The running consumers of each group, and the partitions that each may read. The leader keeps them in memory.

Read ``members.py`` first. ``assignments.py`` has the values that it exchanges with clients, ``balancing.py`` divides the
partitions, ``lapsed.py`` remembers former members, and ``unshared.py`` tracks the consumers that read everything.

A *member* is a consumer that shares a group's partitions. It sends *heartbeats*, and each response renews its *lease* and
offers it an *assignment*, a set of partitions. Times are milliseconds since the machine's boot, and callers supply them.
"""
