"""Commands that work on this machine: running a node, restoring a data directory, and local tools."""
