"""Endpoints of work queues."""
