"""Inbound and outbound webhooks: signatures, secrets, and delivery of queues to URLs.

``registry.py`` holds a node's hooks. The endpoints are in ``handlers/webhooks.py``, and reloading is in ``http/reload.py``. Read
``registry.py`` first. ``losses.py`` reports the keys, deletions and order that a hook has lost.

The leader runs a ``Delivery`` (``delivery.py``) for each outbound webhook. It is one queue worker, with several requests in
progress.
"""
