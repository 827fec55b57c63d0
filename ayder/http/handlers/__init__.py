"""Request handlers for all HTTP endpoints.

A module that serves a resource lists its endpoints in ``ROUTES``, which ``http/routes.py`` collects. A large resource has a
folder, and ``shared/`` has the helpers that several resources use. Handlers are synchronous, return a ``HandlerResult``
(``http/messages.py``) and report failures by raising ``AyderError``.

Only the leader accepts writes, so a handler that writes calls ``require_ready``, and again after any ``await``. A handler that
reads passes a function to ``linearizable``, which calls it once this node's leadership is confirmed. On a follower both raise
not_leader, and the application then forwards or redirects the request.
"""
