"""The archive: a copy of log and state in a bucket or directory, never more than seconds behind, and the way back from it."""
