"""Queries and joins over topic records.

``spec`` validates a request. ``merge`` combines the source partitions into batches, and ``scheduler`` feeds them, one time
slice at a time, to a synchronous operator (``query_machine``, or ``join_machine`` through ``join_scan``). The ``continuous``
package runs the same kinds of query indefinitely on the leader.
"""
