"""The requests behind the public classes' batches. Nothing here performs I/O."""
