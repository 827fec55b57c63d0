"""The requests behind the public classes' batches, deletions, purges and seeks. Nothing here performs I/O."""
