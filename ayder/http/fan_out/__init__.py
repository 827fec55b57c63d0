"""Fan-out of records and KV changes to many subscribers.

``records.py``, ``topics.py`` and ``keys.py`` keep one hub per partition, topic or watched prefix. A hub wakes its subscribers
together (``pacing.py``), so that they can share one encoded batch of events. ``feeds.py`` sends the events to each
subscriber, and ``limiter.py`` limits the number of open streams.
"""
