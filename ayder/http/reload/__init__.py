"""Reloads tokens, TLS certificates and webhooks while the node is running."""
