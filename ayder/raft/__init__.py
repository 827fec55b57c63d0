"""Raft consensus: a state machine without I/O, and a driver that connects it to the clock, the disk and the peers.

``Consensus`` implements the rules on top of ``NodeState``, ``RaftLog`` and ``Leader``. ``Driver`` feeds it ticks and
messages, writes its batches through ``BatchWriter``, sends its messages over the network in ``peers/``, and applies committed
entries.
"""
