"""Endpoints that append records.

``routes.py`` has the handlers. They parse the request (``options.py``, ``ndjson.py``), choose a partition (``submission.py``)
and give the broker a waiter that sends the response (``responses.py``).
"""
