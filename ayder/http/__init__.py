"""The HTTP API.

A server in ``connection/`` (or hypercorn, through ``asgi.py``) parses requests and passes them to the application in ``app.py``.
The application matches the route, authenticates the client, applies rate limits and calls the endpoint's handler. Handlers reach
the node through ``context.py``, and ``fan_out/`` serves their event streams. ``serve.py`` wires these parts to a running node.
Read ``app.py`` first.

A request's *head* is its request line and headers, and its *principal* is the authenticated client.
"""
