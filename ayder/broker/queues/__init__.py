"""Queues on the leader: which records a worker gets, and how what the workers do becomes commands."""
