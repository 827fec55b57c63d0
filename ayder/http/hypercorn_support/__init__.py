"""Support for ``http/asgi.py`` under hypercorn: its options, the node's settings, its own connections and its access log.

Read ``hypercorn_options.py`` first.
"""
