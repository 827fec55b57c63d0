"""Commands that monitor or administer a running node or cluster."""
