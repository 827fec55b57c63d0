"""Helpers that the handlers of several resources use. No module here has a route.

``lookups.py`` resolves the names in a request, ``pagination.py`` and ``name_scans.py`` serve the listings, and ``write_acks.py``
decides when a write gets its response.
"""
