"""Endpoints of work queues.

To *settle* a leased record is to acknowledge it, nack it (report a failed attempt) or extend its lease. Read ``routes.py`` first.

A request for one unread record skips the dispatcher's selection. ``single_records.py`` asks the same throttle, selector and
filter, and lets the workers of such requests share one log operation.

A token's rate limit does not refuse the requests that extend or end a lease (``http/lease_exemption.py``).
"""
