"""Reloads tokens and TLS certificates while the node is running."""
