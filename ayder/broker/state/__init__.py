"""The replicated state of topics, groups and continuous queries: every node computes it from the same log."""
