"""The HTTP/1.1 clients with which a node calls the leader and, in ``third_party.py``, webhook receivers.

``ConnectionPool`` keeps connections to one server open and starts an ``Exchange`` for each request. Responses are read by the
node's poller, so a caller that needs no task can wait with a callback instead.
"""
