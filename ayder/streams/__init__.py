"""Queries and joins over the records of topics."""
