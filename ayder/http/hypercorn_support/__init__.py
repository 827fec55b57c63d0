"""What ``http/asgi.py`` needs to run under hypercorn: its options, its own connections and its access log.

Read ``hypercorn_options.py`` first.
"""
