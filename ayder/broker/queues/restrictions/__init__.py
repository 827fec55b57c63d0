"""The restrictions on a queue's deliveries: its rate and concurrency, its filter, and the node's memory and disk space.

``throttle.py`` enforces the limits that a user sets, and ``limits.py`` those that apply to every queue.
"""
