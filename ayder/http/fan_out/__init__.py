"""Fan-out of records and KV changes to many subscribers.

A *subscriber* is an open stream of server-sent events. All subscribers of one partition or topic (``records.py``), or of one
watched prefix (``keys.py``), share a *hub*. The hub wakes them together (``pacing.py``), so that they can share one encoded batch
of events. Each subscriber reads from a *feed*, which holds its position (``feeds.py``). ``groups.py`` lets one task write to all
subscribers that have caught up. Subscribers with a filter share unencoded records (``scans.py``), and sleep until one matches
(``filter_waiters.py``), as do long polls with a filter. ``limiter.py`` limits the number of streams, of their filters and of long
polls. Read ``records.py`` first.

A stream that sleeps is not woken to send a heartbeat: its connection does that (``feeds.py``).

Streams, reads, queues and webhooks share the filters in ``model/matching.py``.
"""
