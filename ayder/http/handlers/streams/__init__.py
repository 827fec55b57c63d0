"""Endpoints for queries, joins and continuous queries."""
