"""Parsers for command-line arguments, query text and input files."""
