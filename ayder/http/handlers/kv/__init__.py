"""Endpoints of the KV store."""
