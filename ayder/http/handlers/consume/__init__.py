"""Endpoints that read records and manage consumer groups."""
