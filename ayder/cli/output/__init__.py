"""Formats records and progress for the terminal."""
