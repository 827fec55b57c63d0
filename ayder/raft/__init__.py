"""Raft: the consensus rules, which do no I/O, and the driver that connects them with the clock, the disk and the peers."""
