"""Endpoints for health, metrics, backups, cluster membership and the web console."""
