"""The HTTP/1.1 client with which a node calls other servers: the leader, when it forwards a request, and webhook receivers.

``ConnectionPool`` keeps connections to one server open and starts an ``Exchange`` for each request. Responses are read by the
node's poller, so a caller that needs no task can wait with a callback instead.
"""
