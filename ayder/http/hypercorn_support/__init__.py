"""Support for ``http/asgi.py`` under hypercorn: its options, its own connections and its access log.

Read ``hypercorn_options.py`` first.
"""
