"""Requests that take several steps on a queue: listing its jobs, purges, redrives and late acknowledgements.

Handlers call these modules, and the rest of the package does not import them.
"""
