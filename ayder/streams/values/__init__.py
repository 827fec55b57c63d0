"""Comparing single field values, and reading them as times. Read ``comparisons.py`` first."""
