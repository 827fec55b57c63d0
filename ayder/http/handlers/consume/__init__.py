"""Endpoints that read records and manage consumer groups. Read ``partition.py`` first.

``partition.py`` reads one partition, and ``topic.py`` all the partitions of a topic. For several topics, ``http/topic_sets.py``
matches the patterns, and ``set_reader.py`` reads their partitions as one list. ``parked_polls.py`` holds the long polls of
readers that have caught up.
"""
