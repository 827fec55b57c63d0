"""The HTTP API.

A server in ``connection/`` (or hypercorn, through ``asgi.py``) parses requests and passes them to the application in ``app.py``.
The application matches the route, authenticates the client, applies rate limits and calls the endpoint's handler. Handlers reach
the node through ``context.py``, and ``fan_out/`` serves their event streams. ``serve.py`` wires these parts to a running node.
Read ``app.py`` first.

``javascript/`` has the clients that a node serves: ``subscribe.js`` for event streams, mainly in browsers, and ``ayder.js`` for
Node.js, whose modules are in ``javascript/client/``. The repository's ``package.json`` publishes the latter.

A request's *head* is its request line and headers, and its *principal* is the authenticated client.
"""
