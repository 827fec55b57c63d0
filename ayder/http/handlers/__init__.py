"""Request handlers for all HTTP endpoints.

A module that serves a resource lists its endpoints in ``ROUTES``, which ``http/routes.py`` collects. The other modules parse
request bodies and encode responses for them. Handlers are synchronous: they return a ``Response`` when no waiting is needed,
and otherwise a ``Work`` or a deferred response that is completed later.
"""
