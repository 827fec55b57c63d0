"""Parsers for external data formats, shared by the server and the CLI. They do no I/O and know nothing about the broker."""
