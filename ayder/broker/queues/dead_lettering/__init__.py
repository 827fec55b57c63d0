"""Failed records: why they failed, and their copies in a dead-letter topic.

Read ``dead_letters.py`` first.
"""
