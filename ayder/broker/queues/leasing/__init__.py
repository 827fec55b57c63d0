"""Workers and their leases: who is waiting, who holds what, and the commands that record it.

Read ``leased_batch.py`` first.
"""
